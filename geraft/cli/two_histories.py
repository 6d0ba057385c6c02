"""The error for a backup whose files contradict each other. It names the states that can be restored."""

from __future__ import annotations

import shlex
from datetime import UTC, datetime

from geraft.backups.claim import Claim
from geraft.backups.joints import Stamp
from geraft.backups.location import BackupDirectory, time_in
from geraft.cli.saved_log import SavedLog
from geraft.cli.times import local_time


def describe_choices(
    place: BackupDirectory, history: str, key_file: str, used: str, reached: Stamp, at: datetime | None
) -> str:
    """Return the message for a restore that began with the full backup `used`, and has met a wrong joint at `reached`.

    The first choice is the state at that joint. The second is the end of the segments, or the moment `at` in them, if
    an earlier full backup leads past the joint. To find that backup, the segments are fetched.
    """
    claim = Claim(place, history, key_file)
    names = place.names(datetime.now(UTC))

    def arguments(name: str, moment: datetime) -> str:
        default = claim.newest_of([one for one in names if time_in(one) <= moment])
        source = place.url if name == default and place.owner(moment) == history else f"{place.url}/{name}"
        return f"`{shlex.quote(source)} --at {local_time(moment)}`"

    choices = f"{arguments(used, reached.at)} gives the state before the contradiction"
    for name in reversed(names):
        if name == used or (at is not None and time_in(name) > at) or claim.history_of(name) != history:
            continue
        head = claim.head_of(name)
        assert head is not None, "it has a history"
        begin = Stamp.of_backup(head)
        end = SavedLog(place, history, key_file, begin, at).find_end()
        if end.entry.index > max(reached.entry.index, begin.entry.index):
            choices += f", and {arguments(name, min(end.at, at or end.at))} gives the other history"
        if end != begin:  # Each earlier backup leads into the same segments.
            break
    return (
        f"the backup at {place.url} holds two histories, which differ in entry {reached.entry.index}. The cluster may"
        f" have been reset to older copies of its directories. Repeat the command with this backup and time: {choices}"
    )

"""Log entries that an operator excludes on every node, because no node can apply them.

The limits for entries change only with the feature level, so an entry of an earlier level may need more memory than any
node has. Then all nodes wait at this entry. Omitting it is safe if every node does so:

1. A node that is configured to omit an entry does so even if it could apply it. The caller gets a refusal.
2. The state records the omitted entries, and so do snapshots. If a configured node is past such an entry and lacks the
   record, it has applied the entry. It then applies no further entry, and reports that it needs another node's state.
3. A node that is not configured waits at the entry, as before. If it can apply the entry after all, its state differs
   from that of the others, and the comparison of state hashes detects that.

So no two nodes continue with different states unnoticed.

Nodes do not omit entries automatically, except for costly commands (replicated/costly_commands.py). The reason is that
a node with enough memory applies the entry, and may already have answered reads from the resulting state. For an
automatic decision, all members would first have to confirm that they have not applied the entry and never will, even
after a restart. The leader could also confirm no read until the decision is committed. An operator gets the same
guarantees by stopping all nodes.

An entry is identified by its index and a checksum of its command. So the setting has no effect after a recovery, which
reuses indexes.
"""

from __future__ import annotations

import os
import re
from zlib import crc32

from geraft.errors import ConfigError, Refused, StateDiverged

VARIABLE = "GERAFT_LEAVE_OUT"
_MARK = re.compile(r"(\d+)-([0-9a-f]{8})")


def mark_of(index: int, command: bytes) -> str:
    """Return the name of an entry in GERAFT_LEAVE_OUT: its index and the checksum of its command."""
    return f"{index}-{crc32(command):08x}"


class OmittedEntries:
    """The log entries to skip, which the environment variable GERAFT_LEAVE_OUT lists, separated by commas.

    The object is falsy if the list is empty, so that callers can skip all checks. Raises ConfigError for an invalid
    entry name.
    """

    def __init__(self) -> None:
        self._wanted: dict[int, str] = {}
        for mark in filter(None, re.split(r"[,\s]+", os.environ.get(VARIABLE, ""))):
            found = _MARK.fullmatch(mark)
            if found is None:
                raise ConfigError(
                    f"{VARIABLE} has {mark!r}, but an entry has a name such as 5-1a2b3c4d: copy it from the node's"
                    " error message"
                )
            self._wanted[int(found[1])] = mark

    def __bool__(self) -> bool:
        return bool(self._wanted)

    def check(self, index: int, command: bytes, done: set[str]) -> None:
        """Raise Refused if this entry must be omitted, and StateDiverged if this node has applied an earlier entry
        that should have been omitted.

        done: the names of the entries omitted so far. This set is part of the state and of its snapshots.
        """
        if self._wanted.get(index) == mark_of(index, command):
            done.add(self._wanted[index])
            raise Refused(f"entry {index} is left out on every node, as {VARIABLE} says")
        for earlier, mark in self._wanted.items():
            if earlier < index and mark not in done:
                raise StateDiverged(
                    f"{VARIABLE} names entry {earlier}, which this node has applied already and so can't skip. Give"
                    " this node a snapshot from a node that has skipped the entry (geraft snapshot). If no node has"
                    f" skipped it, unset {VARIABLE} on all nodes"
                )


def add_omit_hint(error: BaseException, index: int, command: bytes) -> None:
    """Add a note to a MemoryError. The note tells the operator what to do if every node fails at this entry."""
    if isinstance(error, MemoryError | RecursionError):
        error.add_note(omit_instructions(index, command))


def omit_instructions(index: int, command: bytes) -> str:
    """Return the instructions for an operator in case every node fails or hangs at this entry."""
    return (
        f"If no node can apply this entry, stop all, and start all with {VARIABLE}={mark_of(index, command)}:"
        " then none does, and the cluster goes on"
    )

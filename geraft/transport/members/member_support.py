"""The feature levels that each member supports.

Since release 0.2.0 the header of each message carries the sender's level. For a member of an earlier release, the node
requests the member's status.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from geraft.common.versions import FEATURE_LEVELS, level_of_log_version
from geraft.pb import geraft_pb2 as pb

SELF_REPORTING_LEVEL = 2
"""Lowest feature level whose members report their level in every message header."""
FRAMED_LEVEL = 1
"""Lowest feature level whose members support frames."""


class MemberSupport(NamedTuple):
    """The feature levels of the member `sender`.

    level: highest supported level; None if the member runs a release before 0.2.0 and has not answered yet.
    allowed: highest level that the member allows its cluster to use; 0 if unknown.
    release: geraft version from the member's status; "" if the status was not requested, or for a release before 0.1.0.
    """

    sender: str
    level: int | None
    allowed: int = 0
    release: str = ""

    @property
    def reports_level(self) -> bool:
        """Whether the headers of the member's messages carry its level."""
        return self.level is not None and self.level >= SELF_REPORTING_LEVEL


def support_from_status(id: str, status: pb.StatusRep) -> MemberSupport:
    """Extract the feature levels from a member's status, whichever release the member runs."""
    level = status.feature_level_supported or level_of_log_version(status.log_version)
    return MemberSupport(id, level, status.feature_level_allowed or level, status.release)


class SupportTracker:
    """Reports each change of a member's feature levels by calling on_change. Safe in any thread.

    A message that changes nothing costs one comparison.
    """

    def __init__(self, on_change: Callable[[MemberSupport], None]) -> None:
        self._on_change = on_change
        self._reported: dict[str, tuple[int, int]] = {}
        self.framed = False
        """Whether the messages that are observed next arrive in frames. If so, their sender supports at least the
        feature level of release 0.1.0."""

    def observe(self, header: pb.Header) -> None:
        """Note the header of a message from a member."""
        level, allowed = header.feature_level, header.feature_level_allowed
        reported = self._reported.get(header.sender)
        if reported is not None and reported[0] == level and (not allowed or reported[1] == allowed):
            return
        self._reported[header.sender] = level, allowed
        if not level and self.framed:
            release = FEATURE_LEVELS[FRAMED_LEVEL].release
            self._on_change(MemberSupport(header.sender, FRAMED_LEVEL, FRAMED_LEVEL, release))
        else:
            self._on_change(MemberSupport(header.sender, level or None, allowed))

    def forget(self, member: str) -> None:
        """Discard the member's known levels, because its process may have been replaced.

        The levels in its next message are then reported even if they are unchanged.
        """
        self._reported.pop(member, None)

"""The feature levels that each member supports, according to the headers of its messages."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from geraft.pb import geraft_pb2 as pb


class MemberSupport(NamedTuple):
    """The feature levels of the member `sender`.

    level: highest supported level.
    allowed: highest level that the member allows its cluster to use; 0 if unknown.
    """

    sender: str
    level: int
    allowed: int = 0


class SupportTracker:
    """Reports each change of a member's feature levels by calling on_change. Safe in any thread.

    A message that changes nothing costs one comparison.
    """

    def __init__(self, on_change: Callable[[MemberSupport], None]) -> None:
        self._on_change = on_change
        self._reported: dict[str, tuple[int, int]] = {}

    def observe(self, header: pb.Header) -> None:
        """Note the header of a message from a member."""
        level, allowed = header.feature_level, header.feature_level_allowed
        reported = self._reported.get(header.sender)
        if reported is not None and reported[0] == level and (not allowed or reported[1] == allowed):
            return
        self._reported[header.sender] = level, allowed
        self._on_change(MemberSupport(header.sender, level, allowed))

    def forget(self, member: str) -> None:
        """Discard the member's known levels, because its process may have been replaced.

        The levels in its next message are then reported even if they are unchanged.
        """
        self._reported.pop(member, None)

"""UserClassApp: what a node asks of an app that runs a class of its user, which may be edited between two starts."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Protocol, runtime_checkable


@runtime_checkable
class UserClassApp(Protocol):
    """Implemented by objects.app.ObjectApp. The node calls the methods on the applier's thread."""

    _geraft_has_user_code: bool
    """Whether the class has commands or a time_passed of the user."""

    _geraft_default_hash: Callable[[], bytes | None] | None
    """Returns version and hash of the whole state, for a class that has no state_hash; None for other classes."""

    def _geraft_check_code(self, directory: str, store_id: str, snapshot_index: int) -> int:
        """Raise ClassEdited if other code has applied entries after the snapshot. Called once, at the start.

        directory: for the app's record of its code. Returns an index up to which other code may have applied entries.
        """

    def _geraft_expect_snapshot(self, index: int) -> None:
        """Note that a snapshot of the leader arrives."""

    def _geraft_wants_last_snapshot(self, snapshot_index: int, feed_indexes: Iterable[int]) -> bool:
        """Return whether the node should make a snapshot as it stops. Raises the reason if that would lose something.

        snapshot_index: of its newest snapshot. feed_indexes: the positions of the consumers of feeds.
        """


def user_class_app(app: object) -> UserClassApp | None:
    """Return the app within the result of to_raft_app, if it runs a replicated object."""
    inner = getattr(app, "app", None)
    return inner if isinstance(inner, UserClassApp) else None

"""UserClassApp: the interface of an app that runs a user's class, whose code may be edited between two starts."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Protocol, runtime_checkable


@runtime_checkable
class UserClassApp(Protocol):
    """Implemented by objects.app.ObjectApp. The node calls the methods on the applier's thread."""

    _geraft_has_user_code: bool
    """Whether the user's class defines commands or time_passed."""

    _geraft_default_hash: Callable[[], bytes | None] | None
    """Function that returns a hash of the whole state, prefixed with the hash's version. It is None if the user's
    class defines its own state_hash."""

    def _geraft_check_code(self, directory: str, store_id: str, snapshot_index: int) -> int:
        """Raise ClassEdited if entries after the snapshot were applied by an earlier version of the user's code.

        Called once, at the start. Return the index up to which an earlier version of the code may have applied entries.

        directory: the directory in which the app records which code it runs.
        """

    def _geraft_expect_snapshot(self, index: int) -> None:
        """Note that a snapshot from the leader is being received."""

    def _geraft_wants_last_snapshot(self, snapshot_index: int, feed_indexes: Iterable[int]) -> bool:
        """Return whether the node should make a snapshot as it stops. Raise an error if that snapshot would lose data.

        snapshot_index: the index of the node's newest snapshot. feed_indexes: the positions of the consumers of feeds.
        """


def user_class_app(app: object) -> UserClassApp | None:
    """Return the UserClassApp inside a result of to_raft_app(), if that app runs a replicated object; otherwise
    None."""
    inner = getattr(app, "app", None)
    return inner if isinstance(inner, UserClassApp) else None

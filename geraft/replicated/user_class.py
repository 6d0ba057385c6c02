"""UserClassApp: the interface of an app that runs a user's class, whose code may be edited between two starts."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Protocol


class UserClassApp(Protocol):
    """Implemented by objects.state_machine.user_class.UserClassChecks. The node calls the methods on the applier's
    thread, and only if the app has user code."""

    @property
    def object_name(self) -> str:
        """The name under which the class is replicated."""

    @property
    def has_user_code(self) -> bool:
        """Whether the user's class defines commands or time_passed."""

    @property
    def default_hash(self) -> Callable[[], bytes | None] | None:
        """Function that returns a hash of the whole state, prefixed with the hash's version. It is None if the user's
        class defines its own state_hash."""

    @property
    def describe_variables(self) -> Callable[[], str]:
        """Function that returns a warning about the class attributes and global variables that commands have changed,
        or "". Any thread may call it."""

    @property
    def command_index(self) -> int:
        """The last entry that has called a command of the user."""

    @property
    def state_bytes(self) -> int:
        """The size of the state when it was last encoded."""

    def expect(self, batches: Iterable[bytes], last_index: int, store_id: str, *, is_alone: bool) -> None:
        """Compare the entries up to last_index with their first run. The app raises ClassEdited at one that differs.

        Called once, at the start.

        batches: what end_batch has returned for these entries.
        is_alone: whether the cluster has no other member.
        """

    def begin_batch(self) -> None:
        """Note that entries are about to be applied."""

    def end_batch(self, index: int) -> tuple[bytes, bool]:
        """Note that the entries up to index are applied. Return their outcomes for the record, or b"" if there are
        none, and whether a call has failed."""

    def end_replay(self, snapshot_index: int, feed_indexes: Iterable[int]) -> bool:
        """Return whether the node must make a snapshot, as another node could compute a different state from the
        replayed entries. Raises ClassEdited. The arguments are those of wants_snapshot."""

    def wants_snapshot(self, snapshot_index: int, feed_indexes: Iterable[int]) -> bool:
        """Return whether a snapshot would spare the user's code a replay. Raise an error if it would lose data.

        snapshot_index: the index of the node's newest snapshot. feed_indexes: the positions of the consumers of feeds.
        """

    def take_missing_method(self) -> bool:
        """Return whether a read since the last call has asked for a method that only a newer version of the class has.
        Any thread, also without user code."""

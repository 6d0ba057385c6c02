"""UserClassChecks: protects the state against a replicated class that the user edits between two starts of a node.
It collects results for the comparison with a later replay, and decides when a snapshot should replace that replay.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from geraft.errors import SnapshotFailed
from geraft.objects.default_hash import add_variables, hash_attributes
from geraft.objects.name_guard import NameGuard
from geraft.objects.omitted import omit_instructions
from geraft.objects.replay_check import NO_STEP, ReplayCheck
from geraft.objects.snapshots import CHECKED_PARTS_MAX
from geraft.objects.state_digests import StateDigests
from geraft.objects.state_machine.copier import StateCopier
from geraft.objects.state_machine.dispatcher import LastEntries
from geraft.objects.state_machine.live_object import LiveObject
from geraft.objects.state_machine.undo_log import UndoLog
from geraft.objects.user_code import UserCode
from geraft.objects.values import Unserializable
from geraft.replicated.background_work import TimeBudget

SMALL_STATE_SHARE = 0.005
"""Maximum share of the time for copying and digesting a small state after batches of entries."""


class UserClassChecks:
    """Records the outcomes and digests of each batch of entries, and decides when a snapshot should spare a replay.

    ObjectExtension calls the methods on the applier's thread, unless they state otherwise. They take the object's lock
    themselves.

    object_name: the name under which the class is replicated.
    has_user_code: whether the user's class defines commands or time_passed.
    is_geraft_class: whether the class is one of geraft's own, such as Structures.
    default_hash, make_adapter: as in NodeExtension. There is no default hash if the class defines state_hash.
    describe_variables: a function that returns a warning about the class attributes and global variables that commands
    have changed, or "". Any thread may call it.
    """

    def __init__(
        self,
        *,
        live: LiveObject,
        user_code: UserCode,
        last: LastEntries,
        check: ReplayCheck,
        digests: StateDigests,
        undo: UndoLog,
        copier: StateCopier,
        has_own_hash: bool,
        take_missing_method: Callable[[], bool],
    ) -> None:
        self._live = live
        self._user_code = user_code
        self._last = last
        self._check = check
        self._digests = digests
        self._undo = undo
        self._copier = copier
        self._budget = TimeBudget(SMALL_STATE_SHARE)
        self._checks_list = False
        self.declared = user_code.declared
        self.object_name = live.name
        self.is_locked = live.is_locked
        self.name_guard = NameGuard(live.kind)
        self.make_adapter = live.kind._geraft_make_adapter
        self.has_user_code = bool(user_code)
        self.is_geraft_class = live.kind.__module__.startswith("geraft.")
        self.default_hash = None if has_own_hash else self._hash_state
        self.describe_variables = user_code.describe_variables
        self.expect = check.expect
        self.take_missing_method = take_missing_method

    @property
    def command_index(self) -> int:
        """The last entry that has called a command of the user."""
        return self._last.command_index

    @property
    def state_bytes(self) -> int:
        """The size of the state when it was last encoded."""
        return self._copier.state_bytes

    def way_out(self, index: int) -> str:
        """Return how an operator can omit the command of this entry; "" unless it was begun last. Any thread."""
        return omit_instructions(index, self._last.begun_request) if index == self._last.begun_index else ""

    def prepare_snapshot(self) -> bool:
        """Return whether a snapshot can begin without delaying commands. If not, do a step towards that."""
        with self._live.lock:
            return self._live.is_half_changed or self._copier.prepare_snapshot()

    # The record of outcomes and digests

    def begin_state(self) -> None:
        """Note that the state is new or restored, so that no step has produced it. The caller holds the lock."""
        if self._copier.is_state_small:
            self._digests.begin(self._live.state)
        self._check.note_step(NO_STEP)

    def begin_batch(self) -> None:
        self._check.begin_batch()
        # A log without a snapshot may be older than the declaration, and hold data of a variable that the list lacks.
        declared = self._user_code.declared
        self._checks_list = bool(declared and self._check.last_index and declared.may_lack_entries)
        if self._user_code.is_searched or self._checks_list:
            self._user_code.outer.begin_batch()

    def end_batch(self, index: int) -> tuple[bytes, bool]:
        """Note that the entries up to index are applied. Return their outcomes for the record, or b"" if there are
        none, and whether a call has failed."""
        outcomes = self._check.outcomes or {}
        if self._user_code.is_searched:
            self._user_code.outer.end_batch()
        elif self._checks_list and self._user_code.declared:
            with self._live.lock:
                self._user_code.outer.end_batch()
                self._user_code.declared.note_unlisted()
        if self._user_code.has_unreported_variables:
            with self._live.lock:
                self._user_code.report_variables()
        if outcomes and self._copier.is_state_small and self._budget.has_time():
            with self._live.lock, self._budget:
                if self._copier.copy_small_state():
                    self._digest_state()
        has_failure = self._last.rejected_index in outcomes and bytes in map(type, outcomes.values())
        return self._check.end_batch(index), has_failure

    def _digest_state(self) -> None:
        state = self._live.state
        of_attributes = {} if self._user_code.has_snapshot else self._digests.of_attributes(state)
        self._check.note_digests(of_attributes | self._digests.of_variables() | self._digests.of_own_hash(state))

    def _hash_state(self) -> bytes | None:
        live = self._live
        with live.lock:
            self._undo.roll_back_if_half_changed()
            of_variables = self._user_code.variable_checksums()
            self._check.note_digests(self._digests.of_checksums(of_variables))
            checksums: dict[str, int] = {}
            hash = hash_attributes(live.state, live.make, checksums)
            if hash is not None and live.is_plain:
                self._check.note_digests(self._digests.of_checksums(checksums))
            if hash is not None and of_variables and live.context.rules.hashed_variables:
                return add_variables(hash, of_variables)
            return hash

    # Snapshots that spare a replay

    def end_replay(self, snapshot_index: int, feed_indexes: Iterable[int]) -> bool:
        """Return whether the node must make a snapshot, as another node could compute a different state from the
        replayed entries. Raises ClassEdited. The arguments are those of wants_snapshot."""
        if not self._check.is_overridden:
            return False
        try:
            return self.wants_snapshot(snapshot_index, feed_indexes)
        except (SnapshotFailed, Unserializable) as error:
            self._check.check_without_snapshot(str(error))
            return False

    def wants_snapshot(self, snapshot_index: int, feed_indexes: Iterable[int]) -> bool:
        """Return whether a snapshot would spare the user's code a replay. Raise an error if it would lose data.

        snapshot_index: the index of the node's newest snapshot. feed_indexes: the positions of the consumers of feeds.
        """
        last = self._last
        if max(last.command_index, last.time_index) <= snapshot_index:
            return False
        if self._check.last_index:
            raise SnapshotFailed("the replay after its start is not complete")
        if any(snapshot_index <= index < last.rejected_index for index in feed_indexes):
            raise SnapshotFailed(
                "a feed has not confirmed a refused or failed call, whose result a snapshot would lack"
            )
        with self._live.lock:
            self._undo.roll_back_if_half_changed()
            self._user_code.check_restorable(self._live.state, CHECKED_PARTS_MAX if snapshot_index else None)
        return True

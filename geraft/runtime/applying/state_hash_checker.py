"""StateHashChecker: requests hashes of the app's state, and compares them with the hash of the majority."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from hashlib import blake2b
from time import thread_time
from typing import NamedTuple

from geraft.app import RaftApp, overrides_state_hash
from geraft.common.level_rules import Rules
from geraft.common.logs import Logger
from geraft.core.entries import HASH_VERSION_BYTES, EntryId, StateCheck, StateHash, append_state_hash
from geraft.replicated.cluster_state import ClusterState
from geraft.runtime.applying.app_disk import AppDisk
from geraft.runtime.applying.callbacks import NodeLinks
from geraft.runtime.extension import NodeExtension
from geraft.storage.quarantine_record import QuarantineRecord

log = Logger(__name__)

HASH_BYTES = 16
"""Maximum length of a state hash. A longer hash from the app is reduced to this size."""


class Diverged(Exception):
    """Raised if the app's state differs from the majority's, so that no further entry may be applied.

    index: the index of the last applied entry.
    """

    def __init__(self, index: int) -> None:
        super().__init__()
        self.index = index


class StateHashReady(NamedTuple):
    """A state hash that was computed in the background.

    replacements: how often the app's state had been replaced when the computation began. If the state was replaced
    again since, the hash is outdated.
    """

    made: StateHash
    replacements: int


class StateHashChecker:
    """Requests hashes of the app's state, and detects a state that differs from the majority's.

    Use it only on the applier's thread. The ClusterState stores the hashes, and each snapshot includes the
    ClusterState. So a node that starts from a snapshot of a wrong state also detects the difference.

    app_disk: the app's own disk; None if it has none.
    on_ready: a callback that receives each hash that was computed on another thread, and queues it for the applier.
    on_right: a callback for the moment at which a state with a quarantine record has proved to be right.
    label: the node's name in log messages.
    sound_index: the index of the last check at which the state matched the majority's.
    differing: the checks at which the state did not match.
    uncompared_index: the index of the first check that was not compared because a type had other fields; else 0.
    full_index: the index of the last check of whole states, which follows only after hashes have differed.
    seconds: the time that the last advisory hash took.
    """

    def __init__(
        self,
        app: RaftApp,
        extension: NodeExtension,
        app_disk: AppDisk | None,
        links: NodeLinks,
        on_ready: Callable[[StateHashReady], None],
        on_right: Callable[[], None],
        label: str,
    ) -> None:
        self._app = app
        self._record = QuarantineRecord()
        self._earlier_wrong_index = 0
        """The last entry that a wrong state may have applied before the start of the node."""
        self._failed_index = 0
        """The check that has proved the present state wrong; 0 if there is none."""
        self._has_warned = False
        """Whether the node has logged that it is not compared, since the last check that matched."""
        self._app_disk = app_disk
        self._on_ready = on_ready
        self._on_right = on_right
        self._label = label
        self._links = links
        self._has_own_hash = overrides_state_hash(app)
        self._default_hash = None if self._has_own_hash else extension.default_hash
        self._schema_checksums = extension.schema_checksums
        self.seconds = 0.0
        self._proved: StateHash | None = None
        """The majority's hash from a check of whole states, kept until this node has finished computing its own
        hash."""
        self._error = ""
        self._replacements = 0
        """Number of times that the app's state was replaced. A hash that was begun before the last replacement is
        discarded."""
        self.sound_index = 0
        self.differing: list[int] = []
        self.uncompared_index = 0
        self.full_index = 0

    @property
    def is_advisory(self) -> bool:
        """Whether the app has no state hash of its own. Differences in the default hash are reported, but cause no
        quarantine."""
        return self._default_hash is not None

    def reset(self) -> None:
        """Start over, as the app has installed a snapshot."""
        self._replacements += 1
        self.sound_index = 0
        self._proved = None
        self._failed_index = 0
        self._earlier_wrong_index = 0

    def resume(self, record: QuarantineRecord, last_index: int) -> None:
        """Take over the record of an earlier run. last_index: the last entry of the log."""
        self._record = record
        self._earlier_wrong_index = last_index if record.check_index else 0

    def forget_difference(self) -> None:
        """Record that the state has come from another node."""
        self._record.clear()

    def check(self, cluster_state: ClusterState, check: StateCheck, entry: EntryId) -> None:
        """Compare the state with the majority's hash, and compute the next hash. Raises Diverged and Stopped.

        entry: the entry that holds the check.
        """
        if self.is_wrong(cluster_state, check.agreed) and self._links.events.quarantines:
            raise Diverged(entry.index - 1)
        if check.full:
            self.full_index = entry.index
            if self._app_disk is not None:
                self._app_disk.commit(entry, cluster_state)  # a hash in the background must see no open transaction
        made = self._compute_hash(entry.index, check.full, cluster_state.rules)
        if made is not None:
            self._take_and_report(cluster_state, made)

    def note_other_replies(self, index: int) -> None:
        """Raise Diverged in a node, as the check at this index has proved that the app's replies are wrong."""
        if self._links.events.quarantines:
            self._failed_index = index
            raise Diverged(index - 1)

    def take_ready(self, cluster_state: ClusterState, ready: StateHashReady) -> bool:
        """Record a hash from the background, unless it is outdated. Return whether the state needs a quarantine."""
        is_outdated = ready.replacements != self._replacements
        if is_outdated:
            return False
        return self._take_and_report(cluster_state, ready.made) and self._links.events.quarantines

    def report_divergence(self, index: int, error: str) -> None:
        """Record, log and report that the state after index is in quarantine."""
        if self._failed_index > self._record.check_index:
            self._record.set(self._failed_index)
        log.error("%s: %s", self._label, error)
        self._links.events.state_diverged(index, self.sound_index, max(index, self._earlier_wrong_index), error)

    def report_repair(self) -> None:
        """Log that a snapshot has replaced the state that was in quarantine."""
        log.warning("%s: the state was replaced by that of another node", self._label)

    def is_wrong(self, cluster_state: ClusterState, agreed: StateHash | None) -> bool:
        """Whether this node's state certainly differs from the majority's. agreed: the majority's hash at a check."""
        own = next(
            (one for one in cluster_state.state_hashes if agreed is not None and one.index == agreed.index), None
        )
        if agreed is None or own is None:
            if agreed is not None and agreed.full:
                self._proved = agreed
            return False
        is_proof = own.full and agreed.full
        if own.hash == agreed.hash:
            self._note_match(agreed.index, is_proof)
        differs = own.contradicts(agreed)
        if differs:
            self.differing.append(agreed.index)
            self._failed_index = agreed.index if is_proof else 0
        elif own.hash != agreed.hash and own.has_other_fields(agreed):
            self.uncompared_index = self.uncompared_index or agreed.index
            self._warn_of_other_fields(agreed.index)
        return differs and is_proof

    def _note_match(self, index: int, is_proof: bool) -> None:
        """Record that the hash at a check was the majority's. From a failed check on, only whole states count."""
        self._has_warned = False
        if 0 < self._record.check_index <= index:
            if not is_proof:
                return
            self._record.clear()
            self._on_right()
        self.sound_index = max(self.sound_index, index)

    def _warn_of_other_fields(self, index: int) -> None:
        if self._links.events.quarantines and not self._has_warned:
            self._has_warned = True
            log.warning(
                "%s: the state at entry %d can't be compared with the majority's, because a registered type has other"
                " fields or members there. This is harmless only if a deploy has changed that type",
                self._label,
                index,
            )

    def take(self, cluster_state: ClusterState, made: StateHash) -> bool:
        """Record a hash of this node's state. True if it proves that the state is wrong."""
        cluster_state.state_hashes = append_state_hash(cluster_state.state_hashes, made)
        proved = self._proved
        return proved is not None and proved.index == made.index and self.is_wrong(cluster_state, proved)

    def _take_and_report(self, cluster_state: ClusterState, made: StateHash) -> bool:
        is_wrong = self.take(cluster_state, made)
        self._links.events.state_hashed(made)
        return is_wrong

    def _compute_hash(self, index: int, full: bool, rules: Rules) -> StateHash | None:
        """Return the hash of the app's state after the entry at index; None if it is computed in the background or
        unavailable.

        rules: those of the feature level of that entry.
        """
        try:
            if not self._has_own_hash:
                return self._compute_advisory_hash(index)
            hash = self._app.state_hash(index, full)
            if callable(hash):
                self._links.snapshots.run_in_background(
                    partial(self._compute_in_background, hash, index, full, rules, self._replacements)
                )
                return None
            return None if hash is None else self._to_state_hash(hash, index, full, rules)
        except Exception as error:
            self._failed(error)
            return None

    def _compute_advisory_hash(self, index: int) -> StateHash | None:
        """Hash the whole state for an advisory check.

        The hash is skipped while the node catches up, because its log may contain thousands of old checks.
        """
        cluster = self._links.cluster
        if self._default_hash is None or cluster is None or index != cluster.last_check_index():
            return None
        began = thread_time()
        hash = self._default_hash()
        self.seconds = thread_time() - began
        return None if hash is None else StateHash(index, hash, True, self._schema_checksums())

    def _compute_in_background(
        self, make: Callable[[], bytes], index: int, full: bool, rules: Rules, replacements: int
    ) -> None:
        try:
            made = self._to_state_hash(make(), index, full, rules)
        except Exception as error:
            self._failed(error)
        else:
            self._on_ready(StateHashReady(made, replacements))

    def _to_state_hash(self, hash: bytes, index: int, full: bool, rules: Rules) -> StateHash:
        if not isinstance(hash, bytes):
            raise TypeError(f"state_hash must return bytes, not {type(hash).__name__}")
        if not 0 < len(hash) <= HASH_BYTES:
            hash = blake2b(hash, digest_size=HASH_BYTES).digest()
        version = self._app.state_hash_version.to_bytes(HASH_VERSION_BYTES, "big")
        return StateHash(index, version + hash, full, self._schema_checksums() if rules.hashed_schemas else b"")

    def _failed(self, error: Exception) -> None:
        """Log the failure to compute a hash, only once. The only consequence is that the node's state is not
        compared."""
        if self._error != (message := f"state_hash raised {error!r}"):
            log.error("%s: the state of this node is not compared with the others'", message, exc_info=error)
            self._error = message

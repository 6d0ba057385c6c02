"""LogCheck: detects at the start that a node's log does not match its snapshots and its app's files, because the log is
newly created, is an older copy, or comes from elsewhere (docs/internals/hazards.md, rule 40).

A starting node deletes the snapshots and the files of its app that its log does not account for. That is right only if
the log is the one with which the node ran last. If the files contradict the log, the node refuses to start, unless it
gets its state from a working cluster or an operator has chosen this log. It then keeps the files before it goes on.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from functools import partial
from typing import TypeVar

from geraft.app import DiskRaftApp
from geraft.common.logs import Logger
from geraft.common.time_limits import time_limits
from geraft.core.store_validation import ServerReport
from geraft.errors import StorageCorrupt, StorageForeign
from geraft.runtime.extension import AppFiles
from geraft.runtime.log_io import read_log
from geraft.runtime.startup.lifecycle import StartDeadline
from geraft.runtime.startup.node_components import NodeComponents
from geraft.runtime.startup.settings import NodeSpec
from geraft.storage.base import StoredState
from geraft.storage.disk import DiskStorage
from geraft.storage.newcomer_mark import NewcomerMark
from geraft.storage.node_files import RESTORING
from geraft.storage.set_aside import keep_copies
from geraft.storage.snapshot_repositories import snapshot_files
from geraft.storage.spared_snapshots import read_spared, write_spared
from geraft.storage.store_lock import lock_directory
from geraft.storage.transitions import EMPTY_STATE
from geraft.threads.native import monotonic
from geraft.threads.waiters import sleep
from geraft.transport.clients.seeds import SeedClient

log = Logger(__name__)

PAUSE_SECONDS = 0.25
"""Pause between two rounds of queries to the other members."""

Result = TypeVar("Result")


class LogCheck:
    """The check of one start. Call its three methods in their order, on the starting thread, while the applier runs."""

    def __init__(
        self, spec: NodeSpec, parts: NodeComponents, seeds: Callable[[], SeedClient], start: StartDeadline
    ) -> None:
        self._spec = spec
        self._parts = parts
        self._seeds = seeds
        self._start = start
        self._log_name = parts.storage.path or "the log store"
        self._has_found_leader = False
        self._snapshots_to_keep: set[int] = set()
        self._files_to_keep: tuple[str, ...] = ()
        self._spared: set[int] = set()

    def check_before_open(self) -> None:
        """Raise StorageForeign if opening the store would create a log beside the data of an earlier log."""
        storage = self._parts.storage
        if not isinstance(storage, DiskStorage) or os.path.lexists(storage.path):
            return
        self._check_no_restore(os.path.dirname(storage.path))
        snapshots = self._on_applier(self._snapshots_before_open)
        files = self._app_files(EMPTY_STATE)
        if (snapshots or files.paths) and not os.path.lexists(storage.path):  # another process may have been faster
            self._check_new_log("is missing", snapshots, files)

    def check(self, state: StoredState) -> None:
        """Compare the open store with the node's other files. Raises StorageForeign and StorageCorrupt."""
        parts = self._parts
        self._on_applier(parts.applier.open_app_disk)
        stored = self._on_applier(self._stored_snapshots)
        recorded = {snapshot.index for snapshot in state.snapshots}
        files = self._app_files(state)
        if state.took_no_part and not state.last_entry.index:
            if stored or files.paths:
                self._check_new_log("is new", stored, files)
                self._snapshots_to_keep, self._files_to_keep = stored, files.paths
            return
        parts.commit_record.note_applied(files.logged_index)
        self._spared = read_spared(parts.storage.path) & (stored - recorded)
        unrecorded = stored - recorded - self._spared
        lost_index = parts.commit_record.lost_index
        # A node with other voters may apply or fetch entries before its own log has them.
        if state.took_no_part or _is_recovered(state) or self._is_only_voter(state):
            later = [index for index in unrecorded if index > state.last_entry.index]
            lost_index = max(lost_index, files.unlogged_index, *later)
        if parts.commit_record.is_of_other_store:
            lost_index = max([lost_index, *unrecorded])
        if lost_index and not _is_recovered(state):
            self._check_old_log(state, lost_index)
        has_own_snapshots = bool(recorded) and recorded <= stored
        if lost_index or (unrecorded and not has_own_snapshots):
            self._snapshots_to_keep, self._files_to_keep = unrecorded, files.paths

    def keep_files(self) -> None:
        """Protect the files that the log does not account for, before the app is restored. Raises StorageFailed."""
        if self._snapshots_to_keep or self._files_to_keep:
            self._on_applier(self._keep_files)
        self._parts.snapshot_manager.catalogue.spared = self._spared

    def _keep_files(self) -> None:
        store_path = self._parts.storage.path
        local = snapshot_files(self._parts.app.snapshots_directory)
        paths = [local[index] for index in self._snapshots_to_keep & local.keys()]
        keep_copies([*paths, *self._files_to_keep], store_path)
        if elsewhere := self._snapshots_to_keep - local.keys():
            self._spared |= elsewhere
            write_spared(store_path, self._spared)
            log.warning(
                "%s: the snapshots %s are not recorded in this node's log, and stay where they are. The node may"
                " store its own snapshots under the same names, so delete only files that are older than this message",
                self._spec.label,
                sorted(elsewhere),
            )

    # The refusals

    def _check_no_restore(self, directory: str) -> None:
        if not os.path.exists(os.path.join(directory, RESTORING)) or self._spec.join:
            return
        if self._spec.group or not self._finds_leader(self._listed_others()):
            raise StorageForeign(
                f"a restore into {directory} has not finished: wait for it, or run geraft restore again."
                " To give the restore up, replace the directory with the earlier one. Without that, the node starts"
                " empty",
                path=directory,
            )

    def _check_new_log(self, finding: str, snapshots: set[int], files: AppFiles) -> None:
        spec, parts = self._spec, self._parts
        if spec.join or not parts.storage.durable:
            return  # the node founds no cluster, or its log is meant to be new at each start
        others = self._listed_others() if not spec.group else []  # a group never joins by its list
        if self._finds_leader(others):
            return
        places = sorted({os.path.dirname(path) for path in files.paths})
        if snapshots:
            places.append(parts.app.snapshots_directory or "its snapshot repository")
        raise StorageForeign(
            f"{self._log_name} {finding}, but the node has data of an earlier log in {' and '.join(places)}. Nothing"
            " was deleted: put that log back, and start the node again. If the log is lost, keep the data, and"
            ' see "The Raft log is missing or older than the other files" in docs/operations/troubleshooting.md',
            path=parts.storage.path,
        )

    def _check_old_log(self, state: StoredState, lost_index: int) -> None:
        members = state.configurations[-1][1].members if state.configurations else {}
        others = {member.address for id, member in members.items() if id != self._spec.id}
        others.update(self._listed_others(), self._spec.join)
        finding = (
            f"{self._log_name} is an older copy, or belongs to other data: it ends at entry {state.last_entry.index},"
            f" and does not lead to the state of entry {lost_index} in the node's other files or snapshots"
        )
        if self._finds_leader(others):
            log.error("%s: %s. The node goes on, because the other members have a leader", self._spec.label, finding)
            return
        raise StorageCorrupt(
            f"{finding}. Nothing was deleted: put all files of the newest log back. If that log is lost, keep the data,"
            ' and see "The Raft log is missing or older than the other files" in docs/operations/troubleshooting.md',
            path=self._parts.storage.path,
        )

    # The other members

    def _listed_others(self) -> list[str]:
        return [address for id, address in (self._spec.bootstrap or {}).items() if id != self._spec.id]

    def _finds_leader(self, addresses: Iterable[str]) -> bool:
        """Return whether the servers have a leader other than this node. Waits for it, as they may be starting too."""
        addresses = sorted(addresses)
        until = monotonic() + min(time_limits.member_other_leader_seconds, self._start.left() / 2)
        while addresses and not self._has_found_leader and monotonic() < until:
            timeout_seconds = min(time_limits.member_standing_seconds, self._start.left())
            replies = self._seeds().server_reports(addresses, self._spec.has_other_name, timeout_seconds)
            answers = [reply for reply in replies.values() if isinstance(reply, ServerReport)]
            self._has_found_leader = any(one.shows_leader and one.leader_id != self._spec.id for one in answers)
            if not self._has_found_leader:
                sleep(PAUSE_SECONDS)
        return self._has_found_leader

    # The node's own files

    def _on_applier(self, run: Callable[[], Result]) -> Result:
        start = self._start
        result: Result = self._parts.applier.run(run, start.left(), start.too_long("examining the app's files"))
        return result

    def _app_files(self, state: StoredState) -> AppFiles:
        parts = self._parts
        return self._on_applier(partial(parts.extension.find_files, state, partial(read_log, parts.storage)))

    def _stored_snapshots(self) -> set[int]:
        app = self._parts.app
        return set(app.list_snapshots()) if app.durable_snapshots else set()

    def _snapshots_before_open(self) -> set[int]:
        """Return the snapshots that can be found without the locks of the store. Raises StorageLocked."""
        app = self._parts.app
        if found := snapshot_files(app.snapshots_directory):
            lock_directory(app.snapshots_directory).release()
            return set(found)
        return set() if app.snapshots_directory or isinstance(app, DiskRaftApp) else self._stored_snapshots()

    def _is_only_voter(self, state: StoredState) -> bool:
        identity = state.identity
        if identity is None or not state.configurations:
            return False
        configuration = state.configurations[-1][1]
        if configuration.voter_ids != {identity.node_id}:
            return False
        # The first entries of a newcomer may name an earlier member with its id.
        store_id = configuration.members[identity.node_id].store_id
        return store_id in ("", identity.store_id) and not NewcomerMark(self._parts.storage, identity.store_id).is_set()


def _is_recovered(state: StoredState) -> bool:
    """Return whether `geraft recover` has written the log's last term. A leader would begin its term with a no-op."""
    if not state.terms or not state.configurations or state.last_entry.term <= max(state.base.term, 1):
        return False
    return state.terms[-1].first_index == state.configurations[-1][0]

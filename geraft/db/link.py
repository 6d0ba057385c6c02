"""DatabaseLink: the calls of a process to the cluster for one database."""

from __future__ import annotations

import contextlib
import os
import sqlite3
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property, partial
from itertools import islice
from typing import Any, Literal, NamedTuple

from geraft.calls.requests import CallKind, SessionWrite
from geraft.calls.timeouts import name_limit
from geraft.calls.web_requests import present_request
from geraft.client.outages import wait_out_outage
from geraft.client.retry import retry_until
from geraft.client.session import WriteSession
from geraft.common.time_limits import time_limits
from geraft.db.errors import CommitUnknown, Full, Locked, TransactionAborted, Unavailable
from geraft.db.history_check import HistoryCheck
from geraft.db.keeper import Keeper
from geraft.db.kept_lease import KeptLease
from geraft.db.leased_version import LeasedVersion
from geraft.db.overlay import OwnCommit
from geraft.db.vfs import DatabaseFile
from geraft.db.write_lease import (
    ENDED,
    GRANTED,
    IN_BOTH,
    IN_LOG,
    IN_MEMORY,
    LOG_LOCATIONS,
    MEMORY_LOCATIONS,
    UNCONFIRMED,
    UNDURABLE,
    WriteLease,
)
from geraft.errors import (
    AnswerLost,
    CommandTooLarge,
    ConfigError,
    DiskFull,
    GeraftError,
    NothingHappened,
    OutcomeUnknown,
    ReadFailed,
    ReadTimeout,
    StorageError,
    Unreachable,
)
from geraft.names import printable
from geraft.node.opened_node import OpenedNode
from geraft.node.raft_node import RaftNode
from geraft.node.sole_voter_reader import SoleVoterReader, lease_path_of
from geraft.objects.replicated import ReplicatedObject
from geraft.pages.commands import (
    COMMIT_HEAD,
    DESCRIPTION_BYTES_MAX,
    DROPPED,
    NO_TOKEN,
    Kind,
    QueuePlace,
    Reply,
    decode_commit,
    decode_request,
    encode_request,
    turn_topic,
)
from geraft.pages.deltas import PAGE_BYTES, encode_whole
from geraft.pages.files.names import databases_path
from geraft.pages.sources import WITH_SOURCE, Source, split_source
from geraft.pages.state import Head
from geraft.pb import geraft_pb2 as pb
from geraft.storage.lease_file import LeaseFileReader
from geraft.structures.store import Structures
from geraft.threads.native import fork_generation, fork_lock, monotonic
from geraft.threads.signal_handlers import raise_interrupt
from geraft.threads.waiters import Waiter
from geraft.watches.notifications import wait_for

COMMIT_SECONDS = 30.0
"""Time limit of the commit of a small transaction."""
LARGE_SECONDS = 120.0
"""Time limit of each call of a large transaction. It is long because the nodes write large snapshots meanwhile, and a
timeout would waste much work.
"""
RELEASE_SECONDS = 1.0
PATIENCE_SECONDS = 1.0
"""How often a waiting writer asks for the lease again, which renews its place in the queue."""
CATCH_UP_SECONDS = 1.0
"""How long a reader waits for the node of this machine before it asks the cluster for the version again."""
POLL_SECONDS = 0.0005
"""First pause of a reader whose node has applied a commit, but has not written it yet. The pauses grow."""
OUTDATED_SECONDS = 0.1
"""How long a caller waits before it checks that the version which it has read, or waits for, is still the newest."""
PAGES_PER_COMMAND = 256
OTHER_HISTORY = (
    "the database of this machine differs from the leader's, and the node of this machine has not shown that its log"
    " continues the leader's. A machine may have been reset to an old disk image: see the log of that node"
)

ReadConsistency = Literal["linearizable", "lease", "request", "stale"]
Progress = Callable[[int, int], object]
"""A progress callback for a large transaction. It receives the bytes sent so far and the total bytes."""


class Grant(NamedTuple):
    """The result of a wait for the write lease.

    commits: COMMIT commands that lead to the newest version. Those after `durable_version` may still be lost.
    """

    durable_version: int
    commits: Sequence[bytes] = ()

    @property
    def version(self) -> int:
        """The newest version."""
        return max(self.durable_version, decode_commit(self.commits[-1]).base_version + 1 if self.commits else 0)


class DatabaseLink:
    """The calls to the cluster for one database. All connections of a process to that database share this object.

    Safe in any thread. Raises the errors of geraft.db.errors.
    """

    def __init__(self, node: OpenedNode | RaftNode, name: str) -> None:
        self.node, self.name = node, name
        self.directory = _directory_of(node)
        self.generation = fork_generation()
        self._kept = KeptLease(self._encode, lambda call: self._slot.route.submit_at_home(call))
        self.keeper = Keeper(node.apply_many, node.commit, self._send_lease_call, self._kept)
        self.fences: list[Callable[[], None]] = []
        """Functions that are called before each commit of this process, and prevent it by raising an error."""
        self._slot = node._slot()
        self._session = WriteSession(self._attempt, self._may_retry)
        self._structures = Structures.over(node)
        self._seen = 0, 0, 0
        """Generation, version and entry index of the newest version that this process has learnt of."""
        self._own_commit: OwnCommit | None = None
        self._history = HistoryCheck(node.id)
        ask_under_lease = partial(self._ask_for_version, consistency="lease")
        self._leased_version = LeasedVersion(
            LeaseFileReader(lease_path_of(node)), ask_under_lease, self._record_stored_version
        )
        self._sole_voter_version = LeasedVersion(
            SoleVoterReader(node), self._ask_for_version, self._record_stored_version
        )
        self._has_databases = False
        """Whether the cluster has answered as one with databases."""
        self._pages_per_command = PAGES_PER_COMMAND
        self._description = f"{os.uname().nodename[:80]}:{os.getpid()}".encode(errors="replace")[:DESCRIPTION_BYTES_MAX]

    @classmethod
    def of(cls, store: Any, name: str) -> DatabaseLink:
        """Return this process's shared link to the named database. Raises ConfigError.

        store: a Structures object, or its node.
        """
        node = store.node if isinstance(store, ReplicatedObject) else store
        if not isinstance(node, OpenedNode | RaftNode):
            node = getattr(node, "_node", node)  # within the wrapper of geraft.web.Visits
        if hasattr(node, "pass_time"):
            raise ConfigError(
                "a cluster in memory has no databases: let the test use sqlite3 or a real node, which in Django needs"
                ' GERAFT["REAL_CLUSTER_IN_TESTS"] = True and a DIRECTORY for tests'
            )
        if not isinstance(node, OpenedNode | RaftNode):
            raise ConfigError(
                "a database connection needs a node of this machine: pass the result of"
                f" geraft.open(directory, Structures), not a {type(store).__name__}"
            )
        if isinstance(store, ReplicatedObject) and not isinstance(store, Structures):
            raise ConfigError(f"databases need the app Structures: derive {type(store).__name__} from that class")
        links: dict[str, DatabaseLink] = vars(node).setdefault("_database_links", {})
        link = links.get(name)
        if link is None or link.generation != fork_generation():
            made = cls(node, name)
            with fork_lock():
                link = links.get(name)
                if link is None or link.generation != fork_generation():
                    link = links[name] = made
        return link

    @cached_property
    def structures(self) -> Structures:
        """The structures of the cluster. A call names the class of the nodes, so a placeholder takes that name."""
        name = self.node.status(timeout_seconds=time_limits.call_database_seconds).app.removeprefix("object ")
        kind: type[Structures] = type(name, (Structures,), {})
        return kind.over(self.node).with_options(timeout_seconds=time_limits.call_database_seconds)

    # Reading

    @property
    def seen_version(self) -> int:
        return self._seen[1]

    def ask_for_version(self, consistency: ReadConsistency, file: DatabaseFile | None = None) -> None:
        """Learn the newest version from the cluster, if a read of this consistency has to.

        file: the file of the reader. Without it, this method always sends a linearizable read.
        """
        if consistency == "stale":
            return
        if consistency == "lease" and file is not None:
            self._leased_version.learn(file)
            return
        asked = present_request().asked if consistency == "request" else set()
        if self not in asked:
            if file is None:
                self._ask_for_version()
            else:
                self._sole_voter_version.learn(file)
            asked.add(self)

    def _ask_for_version(self, **options: Any) -> None:
        with translating_errors():
            self._query(**options)

    def is_newest(self, head: Head) -> bool:
        """Return whether this is the newest version that this process has learnt of."""
        return (head.version, head.entry_index) == self._seen[1:] and self._history.allows(head)

    def _query(self, token: bytes = NO_TOKEN, seconds: float | None = None, **options: Any) -> Reply:
        seconds = seconds or time_limits.call_database_seconds
        request, seen_before = encode_request(Kind.QUERY, self.name, token, WITH_SOURCE), self._seen
        try:
            answer, source = split_source(self.node.read(request, timeout_seconds=seconds, **options))
            reply = self._take(answer)
        except ReadTimeout as error:
            name_limit(error, None)  # the query is only one step of a statement or a readiness probe
            raise
        except (ReadFailed, ValueError) as error:
            raise_interrupt(error)
            raise sqlite3.NotSupportedError(
                f"the cluster has no databases, which need the app Structures: {error}"
            ) from None
        is_current = options.get("consistency") != "stale"
        self._note_source(source, is_current=is_current)
        if is_current and (newest := (reply.generation, reply.version, reply.entry_index)) < seen_before:
            self._seen = newest  # the cluster was reset to older copies, and has lost the later versions
        return reply

    def _note_source(self, source: Source, *, is_current: bool) -> None:
        if is_current and source.term_began_us != self._history.term_began_us:
            self._own_commit = None  # the history of the new term may lack it
        self._history.note_answer(source, is_current=is_current)

    def _take(self, answer: bytes) -> Reply:
        reply = Reply.decode(answer)
        self._record_version(reply.generation, reply.version, reply.entry_index)
        self._has_databases = True
        return reply

    def _record_version(self, generation: int, version: int, entry_index: int) -> None:
        if (seen := (generation, version, entry_index)) > self._seen:
            self._seen = seen

    def _record_stored_version(self, head: Head) -> None:
        self._record_version(self._seen[0], head.version, head.entry_index)

    def begin_reading(
        self,
        file: DatabaseFile,
        commits: Sequence[bytes] = (),
        *,
        has_asked: bool,
        timeout_seconds: float | None = None,
    ) -> None:
        """Begin to read the newest version that this process has learnt of, once the node of this machine has it.

        A read that has asked for the version does not wait if this process has made that version itself. But it waits
        until the local version is known to belong to the leader's history.

        commits: those of a Grant, which the node need not have.
        has_asked: False for a stale read. It asks only if the node has no commit, as the node may be new or rebuilding
        its file.
        timeout_seconds: a time limit for the wait and for each question, if not the usual ones.
        """
        began_at = monotonic()
        if not has_asked and not self.seen_version:
            if file.begin(1):
                return
            with translating_errors():
                self._query()
        generation, version, entry_index = self._seen
        attempts = 0
        while True:
            has_version = file.begin(version, commits, self._own_commit_of(generation, version) if has_asked else None)
            if has_version and (not has_asked or self._history.allows(file.head)):
                return
            file.release_version()
            if monotonic() > began_at + (timeout_seconds or time_limits.call_catch_up_seconds):
                if has_version:
                    raise Unavailable(OTHER_HISTORY)
                raise Unavailable(f"the node of this machine has not reached version {version} of the database in time")
            if attempts:
                Waiter().wait(min(POLL_SECONDS * attempts**2, CATCH_UP_SECONDS / 4))
            if monotonic() > began_at + OUTDATED_SECONDS:  # the cluster may have been restored, and have lower versions
                with translating_errors():
                    self._query(seconds=timeout_seconds)
                if self._seen[0] > generation or self._seen[1] < version:
                    generation, version, entry_index = self._seen
            attempts += 1
            with translating_errors(), contextlib.suppress(ReadTimeout, Unreachable):
                self._query(seconds=CATCH_UP_SECONDS, consistency="stale", min_index=entry_index)

    def _own_commit_of(self, generation: int, version: int) -> OwnCommit | None:
        own = self._own_commit
        return own if own is not None and own.head.version == version and own.generation == generation else None

    # Writing

    def _attempt(self, kind: CallKind, message: bytes, session: SessionWrite | None, deadline: float) -> Any:
        """Send a call of a holder through the node of this machine, which must see where each of its leases ends."""
        if kind is CallKind.APPLY and decode_request(message).kind is Kind.STAGE:
            return self._slot.call(lambda route: route.attempt(kind, message, session, deadline))
        return self._slot.call(lambda route: route.attempt_at_home_or_leader(kind, message, session, deadline))

    def _may_retry(self, error: BaseException) -> bool:
        return self._slot.may_retry(error)

    def _write(self, kind: Kind, lease: WriteLease, body: bytes = b"", seconds: float | None = None) -> Reply:
        command = encode_request(kind, self.name, lease.token, body)
        self._slot.route.check_message(command)
        deadline = monotonic() + (seconds or time_limits.call_database_seconds)
        return self._take(self._session.write(CallKind.APPLY, command, deadline))

    def _encode(self, lease: WriteLease, action: pb.LeaseAction.ValueType, **fields: Any) -> bytes:
        return pb.LeaseReq(
            action=action,
            database=self.name,
            token=lease.token,
            description=self._description,
            overlaps=lease.overlaps,
            idle_seconds=lease.idle_seconds,
            **fields,
        ).SerializeToString()

    def _send_lease_call(self, lease: WriteLease, action: pb.LeaseAction.ValueType) -> None:
        """Renew or release a lease that is not in the log."""
        self._attempt(CallKind.LEASE, self._encode(lease, action), None, monotonic() + RELEASE_SECONDS)

    def acquire(self, lease: WriteLease, timeout_seconds: float, read_version: int | None = None) -> Grant:
        """Wait in the queue until the lease is granted.

        read_version: the version that the transaction has read. The wait also ends once that version is outdated,
        because the transaction can't write then.
        """
        self._slot.route.check_message(b"")  # rejects a call from the app itself
        lease.location = IN_MEMORY
        reply = None if lease.token.startswith(DROPPED) else self._kept.take(lease)  # which replaces the token
        if reply is None:
            reply = self._wait_in_queue(lease, timeout_seconds, read_version)
        else:
            lease.base = UNCONFIRMED
        self._record_version(self._seen[0], reply.version, reply.entry_index)
        if reply.term_began_us not in (0, self._history.term_began_us):
            self._note_source(Source(reply.term_began_us, token=b"", node_id=""), is_current=True)
        lease.renewed_at = monotonic()
        lease.phase = GRANTED
        self._kept.begin(lease, is_alone=reply.is_alone)
        self.keeper.wake()
        return Grant(reply.version, list(reply.commits))

    def _wait_in_queue(self, lease: WriteLease, timeout_seconds: float, read_version: int | None) -> pb.LeaseRep:
        began_at = monotonic()
        deadline, until = began_at + timeout_seconds, began_at + time_limits.call_database_seconds

        def ask() -> pb.LeaseRep:
            now = monotonic()
            seconds = min(max(deadline - now, 0.0), PATIENCE_SECONDS if read_version is None else OUTDATED_SECONDS)
            message = self._encode(
                lease, pb.LEASE_ACTION_ACQUIRE, waited_seconds=now - began_at, patience_seconds=seconds
            )
            limit = now + seconds + time_limits.client_attempt_seconds
            # Without the node of its machine, a writer could not read the pages, and would hold up all others.
            answer = self._slot.call(lambda route: route.attempt_at_home(CallKind.LEASE, message, None, limit))
            return pb.LeaseRep.FromString(answer)

        while True:
            with translating_errors():
                reply = retry_until(
                    until, ask, lambda error: isinstance(error, OutcomeUnknown) or self._may_retry(error)
                )
            if reply.place == pb.LEASE_PLACE_HOLDER or (read_version is not None and reply.version > read_version):
                return reply
            if monotonic() >= deadline:
                host, _, process = printable(reply.holder.decode(errors="replace")).rpartition(":")
                raise Locked(
                    f"database is locked: this transaction has waited {timeout_seconds:g} s for the write lease, which"
                    f" process {process} on {host} has held for {reply.held_seconds:.1f} s"
                )
            until = max(deadline, monotonic() + time_limits.call_database_seconds)

    def _acquire_in_log(self, lease: WriteLease, timeout_seconds: float) -> Reply:
        """Move the lease to the queue that is a part of the replicated state, and wait until it is granted there."""
        deadline = monotonic() + timeout_seconds
        topic = turn_topic(self.name, lease.token)
        lease.location = IN_BOTH if lease.location in MEMORY_LOCATIONS else IN_LOG

        def if_granted(reply: Reply) -> Reply | None:
            return reply if reply.place is QueuePlace.HOLDER else None

        def look() -> Reply | None:
            reply = self._query(lease.token)
            if reply.place is QueuePlace.ABSENT:  # the process was stopped for longer than a lease
                reply = self._write(Kind.ACQUIRE, lease, self._description)
            return if_granted(reply)

        with translating_errors():
            reply = if_granted(self._write(Kind.ACQUIRE, lease, self._description))
            if reply is None and timeout_seconds:
                reply = wait_for(look, topic, deadline, self._structures, answered=False)
        if reply is None:
            raise Locked(f"database is locked: other transactions held the write lease for {timeout_seconds:g} s")
        lease.phase = GRANTED
        lease.location = IN_LOG
        return reply

    def check_writable(self) -> None:
        """Raise NotSupportedError unless the cluster supports database commands, and Unavailable in an outage.

        Without this check, a cluster that runs another app might mistake database commands for its own.
        """
        with translating_errors():
            wait_out_outage(self._slot, time_limits.call_database_seconds)
            if not self._has_databases:
                self._query()

    def release(self, lease: WriteLease) -> None:
        """Release the write lease to the next writer. If that fails, the keeper's background thread tries again."""
        with contextlib.suppress(GeraftError):
            if lease.location in LOG_LOCATIONS:
                self._write(Kind.RELEASE, lease, seconds=RELEASE_SECONDS)
            elif lease.phase is not ENDED:
                self._send_lease_call(lease, pb.LEASE_ACTION_RELEASE)
            lease.phase = ENDED
        self._kept.end(is_committed=False)

    def confirm(self, lease: WriteLease, base: Head) -> None:
        """End a transaction that has written nothing. Raises unless its base is durable, and the newest version."""
        with translating_errors():
            is_durable = self._write(Kind.RELEASE, lease, base.token).is_accepted
        lease.phase = ENDED
        if not is_durable:
            raise _refused(lease)

    def commit(
        self,
        lease: WriteLease,
        file: DatabaseFile,
        timeout_seconds: float,
        on_progress: Progress | None,
        *,
        is_still_read: bool,
    ) -> None:
        """Commit the written pages of the file as the next version, and end the lease. Returns once a majority has
        stored the pages durably.

        is_still_read: whether a query of the connection needs the file's version after the commit.
        """
        base, written = file.head, file.written
        assert base is not None and written is not None, "the transaction holds the lease"
        written.fill(range(base.page_count + 1, file.page_count + 1))  # SQLite skips pages that it has freed again
        count = written.count()
        is_small = count <= self._pages_per_command
        deltas = b"".join(file.differences()) if is_small else b""
        if not is_still_read:
            file.release_version()  # its files may be deleted meanwhile

        def send(staged_count: int, deltas: bytes) -> Reply:
            body = COMMIT_HEAD.pack(base.version, base.token, file.page_count, staged_count) + deltas
            for fence in self.fences.copy():
                fence()
            commits = present_request().commits
            commits.add(lease.token)
            run = self._leased_version.run
            try:
                reply = self._write(Kind.COMMIT, lease, body, LARGE_SECONDS if staged_count else COMMIT_SECONDS)
            except (OutcomeUnknown, AnswerLost) as error:
                raise CommitUnknown(f"it is not known whether the transaction is committed: {error}") from error
            except GeraftError:
                commits.discard(lease.token)
                raise
            if not reply.is_accepted:
                commits.discard(lease.token)
            elif not staged_count:
                self._keep_commit(file, lease.token, body, reply)
                self._leased_version.note_commit(run, reply.entry_index)
            return reply

        with translating_errors():
            reply = None
            is_new_database = not base.version
            if is_new_database and lease.location not in LOG_LOCATIONS:  # only an ACQUIRE command creates a database
                self._acquire_in_log(lease, timeout_seconds)
            if is_small:
                with contextlib.suppress(CommandTooLarge):
                    reply = send(0, deltas)
            if reply is None:
                if self._acquire_in_log(lease, timeout_seconds).version != base.version:  # only that lease may stage
                    raise _refused(lease)
                self._stage(lease, written.items(), count, on_progress)
                reply = send(count, b"")
        lease.phase = ENDED
        self._kept.end(is_committed=reply.is_accepted)
        if not reply.is_accepted:
            raise _refused(lease)

    def _keep_commit(self, file: DatabaseFile, token: bytes, body: bytes, reply: Reply) -> None:
        """Keep an accepted commit for the readers of this process, as the page store gets it a moment later."""
        earlier = () if file.overlay is None else file.overlay.commits
        commits = (*earlier, encode_request(Kind.COMMIT, self.name, token, body))
        head = Head(reply.version, token, reply.entry_index, file.page_count)
        own = OwnCommit(reply.generation, head, file.lineage, commits)
        self._own_commit = own if own.is_small else None

    def _stage(
        self, lease: WriteLease, pages: Iterator[tuple[int, bytes]], count: int, on_progress: Progress | None
    ) -> None:
        waiting: list[bytes] = []
        sent_count = 0
        while sent_count < count:
            limit = self._pages_per_command
            waiting += (encode_whole(*page) for page in islice(pages, max(limit - len(waiting), 0)))
            try:
                reply = self._write(Kind.STAGE, lease, b"".join(waiting[:limit]), LARGE_SECONDS)
            except CommandTooLarge:
                if limit == 1:
                    raise
                self._pages_per_command = limit // 2
                continue
            if not reply.is_accepted:
                raise _refused(lease)
            sent_count += min(limit, len(waiting))
            del waiting[:limit]
            if on_progress is not None:
                on_progress(sent_count * PAGE_BYTES, count * PAGE_BYTES)


def _refused(lease: WriteLease) -> TransactionAborted:
    reason = "its write lease was not renewed in time, and another transaction got it"
    if lease.base is UNDURABLE:
        reason = f"it has read a commit that was not durable yet (overlap), and either that was lost, or {reason}"
    return TransactionAborted(f"the transaction was not committed: {reason}")


@contextlib.contextmanager
def translating_errors() -> Iterator[None]:
    """Convert geraft's errors to those of sqlite3. Use it only for calls that commit nothing, so that an unknown
    outcome does not matter.
    """
    try:
        yield
    except GeraftError as error:
        if isinstance(error, sqlite3.Error):
            raise
        if isinstance(error, DiskFull):
            raise Full(str(error)) from error
        if isinstance(error, NothingHappened | OutcomeUnknown | AnswerLost | StorageError):
            raise Unavailable(f"the database is not available: {error}") from error
        raise sqlite3.OperationalError(str(error)) from error


def _directory_of(node: OpenedNode | RaftNode) -> str:
    """Return the directory of the node's page stores. Raises ConfigError."""
    if isinstance(node, OpenedNode):
        return databases_path(node._storage.snapshots_path)
    directory: str | None = getattr(node._runtime.parts.app, "databases_directory", None)
    if directory is None:
        raise ConfigError("databases need the app Structures, and this node runs another app")
    return directory

"""All exceptions of geraft. The base class says whether a failed call may be repeated (docs/concepts/failures.md):

- `NothingHappened`: nothing was written, and nothing will be. Retry.
- `OutcomeUnknown`: the write may have happened, or may still happen. Retry only if it is safe to run twice.
- `AnswerLost`: the write happened, but its result is too large or invalid. Do not retry.
- `Rejected`: the request is invalid, or was refused. Change the request.
- `StartRefused`: the node did not start, and changed nothing. Remove the cause, and start the node again.
- `StorageError`: the node can't use its log store or its snapshots. Follow the advice in the message.

Each of them is a subclass of GeraftError. Databases raise the exceptions of `sqlite3` instead (docs/data/database.md).
"""

from __future__ import annotations


class GeraftError(Exception):
    """Base class of all exceptions of geraft."""


# Errors of calls ------------------------------------------------------------------------------------------------------


class NothingHappened(GeraftError):
    """Nothing was appended to the log and nothing will be. Retry freely."""


class NotLeader(NothingHappened):
    """The node is not the leader and did not forward the call. Call leader_address instead, unless it is empty."""

    def __init__(self, message: str, *, leader_id: str = "", leader_address: str = "") -> None:
        super().__init__(message)
        self.leader_id = leader_id
        self.leader_address = leader_address


class NoLeader(NothingHappened):
    """No leader was found before the timeout. The message gives the reason as seen from this node ("1 of 3 voters
    answers").

    During a long outage, a call in a web request raises this exception early
    (docs/sites/web-servers.md#web-requests-without-a-leader).
    """


class ProposalDropped(NothingHappened):
    """The leader did not append the command, because too much data is still waiting to be committed, because the leader
    is stuck, or because it is transferring its leadership to another node."""


class MemberTooOld(ProposalDropped):
    """The node has stopped, because another member holds the cluster at a feature level that is too low for this
    release. The message names the steps of the upgrade. Calls raise NodeStopped, whose cause is this error."""


class DiskFull(NothingHappened):
    """The leader did not append the command, because the disks of the cluster have too little free space. Delete data,
    or add space."""


class NodeFull(NothingHappened):
    """The node is at its limit of concurrent callers. Call another member, which forwards the call to the leader."""


class ReadTimeout(NothingHappened, TimeoutError):
    """A read or a status request got no answer in time. Reads change nothing."""


class NodeStopped(NothingHappened):
    """The node is not running: it never started, was stopped, or failed. The message and `cause` give the reason."""

    def __init__(self, message: str, *, cause: BaseException | None = None) -> None:
        super().__init__(message)
        self.cause = cause


class StateDiverged(NothingHappened):
    """The state of this node differs from that of the majority or is damaged, so the node refuses all reads. Call
    another member."""


class MembershipPending(NothingHappened):
    """Another membership change is in progress. Repeat the call when that one has ended."""


class CatchUpFailed(NothingHappened):
    """A node did not become a voter, because it did not answer or did not catch up with the leader's log. If the failed
    call had added the node to the cluster, the node was removed again."""


class TransferFailed(NothingHappened):
    """A transfer of leadership failed, for example because no other voter could take over. The leader did not change.
    Either the transfer did not start, or it was aborted before the intended new leader was asked to start an election.
    """


class SnapshotFailed(NothingHappened):
    """The call made no snapshot and will make none. The log is unchanged."""


class Unreachable(NothingHappened):
    """No node answered at the given addresses."""

    is_of_all_servers = False
    """Whether the client has tried all nodes that it knows, rather than a single one."""
    has_timed_out = False
    """Whether a step such as the TLS handshake took too long, so that the node may only be slow."""
    is_unresponsive = False
    """Whether the node accepted the connection but sent nothing in time, as a suspended or busy process does."""


class NoFitProcess(Unreachable):
    """The node of the opened data directory is not running. A process tried to take the node over, but could not start
    it.

    The message names the process that could not start the node, and its error, such as ClassEdited.
    """


class WrongCluster(Unreachable):
    """The node at an address belongs to a different cluster than the client or the opened data directory does.

    is_final: whether the call was given up without a retry. That happens if a different cluster answers at all
    addresses, including the address of the directory's own node.
    """

    is_final = False


class UnknownGroup(NothingHappened):
    """The called process runs no node of the requested group. A group is one of many clusters that share the same
    processes. The message lists the groups that the process does run."""


class Conflict(NothingHappened):
    """A transaction over replicated dicts timed out, because on every try another writer changed items that the
    transaction had read."""


class Rejected(GeraftError):
    """The request itself is wrong. The message says what to change."""


class ConfigError(Rejected, ValueError):
    """A setting or an argument has an invalid value."""


class AccessDenied(Rejected):
    """The caller's secret, certificate, access role or user account does not allow the call. The message names the
    missing access role, or says what is wrong with the caller's credentials."""


class CommandTooLarge(Rejected, ValueError):
    """The command or read request exceeds the size limit of the cluster. Nothing was appended."""


class MembershipRefused(Rejected):
    """The requested membership change is not possible. The message gives the reason and what to do."""


class ReadFailed(Rejected):
    """A query of a replicated object, or the app's process_read, raised an exception. The message quotes it."""


class NodeForked(Rejected, NothingHappened):
    """The call was made in a forked child process, but the node runs in the parent process. The message shows how to
    reach the node with a Client.

    NodeForked is a subclass of both NothingHappened and Rejected: nothing happened, and the call fails again each time
    it is repeated in this process.
    """


class ReentrantCall(Rejected, RuntimeError):
    """A Unix signal handler made a call that would have to wait for the code that the handler has interrupted. Nothing
    was written. Make the call after the handler has returned."""

    def __init__(self, message: str = "") -> None:
        super().__init__(
            message
            or "this call would wait for the code that it has interrupted, so nothing was written: in a signal handler,"
            " set a flag, and make the call after the handler has returned"
        )


class Refused(Rejected):
    """The state machine refuses the command. Raise this exception in a command method or in process_write, with the
    reason as its message:

        if amount > self.balance:
            raise Refused(f"the balance is {self.balance}")

    In a replicated object, the refusal discards the changes of the command. In process_write, it must be the same on
    every node: raise it before you change any state, and let it depend on the state and the command only. The caller
    always gets a plain Refused, even if you raise a subclass.
    """

    _is_unsupported_call = False
    """Whether geraft has not sent the call, because the code on some members can't run it."""


class WrongKind(Refused, TypeError):
    """The requested name belongs to another kind of structure (a queue instead of a dict, for example), or the
    structure holds a value of another type. Nothing was changed."""


class FeatureLevelTooLow(Refused):
    """The command or one of its arguments needs a higher feature level than the cluster has. The feature level is the
    version of the rules by which all nodes apply entries. It rises after all members are upgraded
    (docs/operations/upgrades.md). Nothing was written."""


class FeedTaken(Rejected):
    """This consumer can no longer read its feed, the stream of applied commands. Either another consumer opened the
    feed, the feed was dropped, or the cluster was rebuilt from a backup or from the data of a single node."""


class ArgumentRefused(Rejected, TypeError):
    """The arguments do not fit the method of a replicated object; the message names the argument. Nothing was sent."""


class CommandFailed(Rejected):
    """A command of a replicated object raised an exception other than Refused. No node changed its state.

    position: index of the failed call among those that were sent together, from 0.
    """

    def __init__(self, message: str, *, position: int = 0) -> None:
        super().__init__(message)
        self.position = position


class PartlyApplied(GeraftError):
    """Some of the calls that were sent together were refused.

    outcomes: one item for each call, in order: the call's answer, or its Refused exception.
    """

    def __init__(self, message: str, *, outcomes: tuple[object, ...] = ()) -> None:
        super().__init__(message)
        self.outcomes = outcomes


class LeaseLost(GeraftError, RuntimeError):
    """The caller has lost a lock, a queue message or a similar claim, which another process may hold now.

    Either the caller's hold on the item expired because it was not renewed in time, or the structure (such as the lock
    or queue) was deleted.

    After the caller lost the lock or other item, the caller and the new holder may have worked at the same time. To
    protect against that, use a fencing token, a number that rises with each new holder (see geraft.structures.Token).
    """


class AnswerLost(GeraftError):
    """The write was applied once, but its answer is not available, for the reason in the message. Do not repeat the
    write."""


class AnswerForgotten(AnswerLost):
    """An exactly-once write was applied, but its answer was too large for the cluster to store."""


class OutcomeUnknown(GeraftError, TimeoutError):
    """The operation may have happened, or may still happen: the call timed out, or the leader changed during it.

    Repeat only operations that are safe to run twice.

    may_still_happen: False if the operation has either happened already or never will.
    """

    may_still_happen = True


class SessionExpired(OutcomeUnknown):
    """The cluster has dropped the client session, the record by which it detects this client's repeated writes. Either
    newer sessions took its place, or the cluster went through a disaster recovery.

    The attempt that raised this error did not apply the write, and no retry will. But an earlier attempt, if there was
    one, may have applied the write before the client session expired.
    """

    may_still_happen = False


# Errors at the start of a node ----------------------------------------------------------------------------------------


class StartRefused(GeraftError):
    """The node did not start, and changed nothing."""


class AddressInUse(StartRefused):
    """Another process or node listens on the address."""


class BootstrapRefused(StartRefused):
    """The given member list does not fit the cluster whose data the node holds. Also raised if a node without data is
    given no member list."""


class JoinRefused(StartRefused):
    """The node could not join the cluster. For example, it already holds data that does not fit the cluster, another
    member has the same id or address, or no member answered."""


class RecoveryRefused(StartRefused):
    """The log store holds no log from which a cluster could be recovered, or the node's stored data can't be read."""


class ClassEdited(StartRefused):
    """Your class could compute or show wrong data for what the node has stored.

    A state machine gives other replies to old commands than in their first run (docs/toolkit/state-machine.md). Or a
    replicated class has renamed an attribute, for example (docs/data/changing-a-class.md). Or the log has calls that
    release 0.8.0 or an earlier one has stored without their outcomes (docs/operations/upgrades.md). Nothing is lost,
    and the message says what you can do.
    """


class GrpcHubTaken(StartRefused):
    """gRPC can work with only one gevent event loop (hub) in a process, and is already bound to another one (see
    docs/toolkit/gevent.md)."""


# Errors of stores -----------------------------------------------------------------------------------------------------


class StorageError(GeraftError):
    """Base class of the errors of a node's snapshots and of its log store. The log store holds the Raft log, by default
    in the file `log.db` of the data directory.

    path: the file, "" if there is none.
    """

    def __init__(self, message: str, *, path: str = "") -> None:
        super().__init__(message)
        self.path = path


class StorageLocked(StorageError):
    """A running process holds the lock of the log store.

    holder: the id of the process that holds the lock.
    address: the address of the node in that process, or "" if its node is not running yet.
    """

    def __init__(self, message: str, *, path: str = "", holder: int = 0, address: str = "") -> None:
        super().__init__(message, path=path)
        self.holder = holder
        self.address = address


class StorageCorrupt(StorageError):
    """The stored data is damaged: it differs from the data written."""


class StorageForeign(StorageError):
    """The stored data belongs to another node, cluster, app or object class, or was not made by geraft."""


class StoreOutdated(StorageForeign):
    """The cluster permanently refuses this node's stored data. Either the node's log store was replaced by another, or
    the files are an older disk image or a copy.

    reason: the first part of the message, without the advice.
    can_rejoin: whether the node will join the cluster again by itself once its old files are moved away. For that, the
    node needs the member list and a secret.
    """

    def __init__(self, reason: str, advice: str = "", *, path: str = "", can_rejoin: bool = False) -> None:
        super().__init__(f"{reason}: {advice}" if advice else reason, path=path)
        self.reason = reason
        self.can_rejoin = can_rejoin


class StorageFormatTooNew(StorageError):
    """A newer release of geraft wrote the stored data."""


class StorageFailed(StorageError):
    """A read or a write failed or hung: full disk, read-only file system, broken device."""


class LogGap(StorageError):
    """The entries to append do not directly follow the last stored entry, so they would leave a gap in the log."""


class CompactionRefused(StorageError):
    """The log entries up to the requested index can't be deleted, because no snapshot includes their changes."""

"""Structures: the app that holds any number of named structures, and returns the handles for them."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta, tzinfo
from typing import Any, Literal, TypeVar

from geraft.objects.methods import LINK, on_caller
from geraft.structures.base.name_clashes import check_name_clashes
from geraft.structures.collections.caches import Cache, CacheCommands
from geraft.structures.collections.counters import Counter, CounterCommands
from geraft.structures.collections.dict_state import DictCommands
from geraft.structures.collections.dicts import Dict
from geraft.structures.collections.events import Event, EventCommands
from geraft.structures.collections.flags import REFRESH_SECONDS, Flags
from geraft.structures.collections.lists import List, ListCommands
from geraft.structures.collections.pending_changes import PendingChanges, changes_of
from geraft.structures.collections.sets import Set, SetCommands
from geraft.structures.collections.sorted_sets import SortedSet, SortedSetCommands
from geraft.structures.collections.transactions import TRANSACTION_SECONDS, Transaction, TransactionCommands, transact
from geraft.structures.coordination.barriers import Barrier, DoubleBarrier
from geraft.structures.coordination.claim_state import ClaimCommands
from geraft.structures.coordination.claims import LEASE_SECONDS
from geraft.structures.coordination.elections import Election, Party
from geraft.structures.coordination.limiters import LimiterCommands, RateLimiter
from geraft.structures.coordination.locks import Lock, RLock, RWLock, Semaphore
from geraft.structures.coordination.once import LATE_SECONDS, Once, OnceCommands
from geraft.structures.queueing.queue_exchange import ExchangeCommands
from geraft.structures.queueing.queue_state import QueueCommands
from geraft.structures.queueing.queues import LEASE_SECONDS as QUEUE_LEASE_SECONDS
from geraft.structures.queueing.queues import Queue

R = TypeVar("R")


class Structures(
    ExchangeCommands,
    TransactionCommands,
    DictCommands,
    CacheCommands,
    SetCommands,
    ListCommands,
    SortedSetCommands,
    CounterCommands,
    QueueCommands,
    ClaimCommands,
    EventCommands,
    LimiterCommands,
    OnceCommands,
):
    """Named dicts, sets, locks, queues and more, replicated on every node of a cluster.

        store = geraft.open("n1", Structures, id="n1", members={...})
        store.dict("accounts")["ann"] = 500

    Get the Structures object from geraft.open, or pass a node or client to Structures.over(). A structure exists only
    while it has content. Two structures can't have the same name at the same time. For example, using the name of an
    existing dict for a queue raises WrongKind.

    Get each structure from a method such as dict() or lock(). Methods such as dict_set are the low-level commands that
    these structures write to the log.

    The structures differ from Python's classes in these ways:

    - You can keep iterating over a structure while other callers change it.
    - Operators, slices and copy() return plain dicts, sets and lists.
    - repr() shows only the name of the structure.
    - dict(d) and `{**d}` read each key separately, while d.copy() reads the items in batches.
    - `with lock as held` sets `held` to the lock.
    - List.sort raises WrongKind for items without an order, such as NaN or sets.
    - If equal members, such as 7 and 7.0, are written to a sorted set, it keeps the member written last.
    - A semaphore has at least one permit, and only a holder can release a permit.
    - A queue has no shutdown(), because it outlives its processes. To stop the workers, send them a message.

    Limits and costs: A dict, cache, set or sorted set holds at most 100 different keys with the same hash(); strings,
    bytes, dates and 64-bit integers never reach this limit. The commands of one log entry may together search, sort or
    move at most 500 million list items. Inserting into a list moves all later items. The time of other operations on
    single items does not depend on the size of the structure.

    Timing: A caller that waits, for example for a lock, checks at most 50 times a second whether it can continue. A
    process must keep renewing its right to the locks and messages that it holds. It sends these renewals together,
    three times per lease_seconds. If an access rule limits the keys that the process may write, each renewal names all
    of these locks and messages, so the log and a continuous backup grow with their number. An expired item may stay
    readable for one more heartbeat interval. If the leader's process freezes for about 2 s or more, the cluster's clock
    (log time) does not count that pause. The pause does count if the leader is the only voter.

    Log time counts the time in which the only voter of a cluster was stopped, provided that the node can measure it.
    For that, the node must run on Linux, and keep its Raft log on disk in one of geraft's log stores. After a reboot,
    the machine must have the same /etc/machine-id and the same host name as before, and only the time since the boot
    counts. Nothing counts if the node moves to another machine or is restored from a backup, or while a virtual machine
    is frozen together with its monotonic clock. In all these cases, the items of a cache still expire by the system
    clock.

    Locks, semaphores and barriers always read their current state, even with the consistency "stale". That consistency
    does apply to the lists of processes in elections and parties.

    A subclass of Structures can define its own commands (methods that change data). Inside such a command, a structure
    returns the stored value itself and not a copy, so the command can change the value in place. Likewise, if the
    command stores an object and then changes it before returning, the stored value changes too. These rules also hold
    for `__init__` and time_passed(). Queries (methods that only read) get copies. items(), values(), copy()
    and loops over a list always return copies. After a change in place, assign the value to its key again, or else
    watch() does not report the change. The leader logs each built-in command that such a command calls, and
    the whole of each value that it changes in place. Afterwards, no attribute or other key refers to the same Python
    object as a stored value. A command that stores a value of an unsupported type fails, and changes nothing. The
    structures that `__init__` fills are stored with the first write, unless their names exist already. A subclass
    can't replace snapshot() or a built-in command.

    The nodes regularly compare hashes of their structures. This comparison does not cover the attributes that a
    subclass adds. Two nodes are not compared while a registered type that both use has different fields or members on
    them.
    """

    def __init_subclass__(cls, **others: Any) -> None:
        # The check comes first, as the base classes refuse some clashes without naming this cause.
        if LINK not in vars(cls):
            check_name_clashes(cls, Structures)
        super().__init_subclass__(**others)

    @staticmethod
    def _geraft_make_adapter(app: Any, repository: Any) -> Any:
        from geraft.pages.extension import with_databases  # here, as plain objects and clients do not need it

        return with_databases(app, repository)

    @classmethod
    def _geraft_changes_of(cls, calls: Any, times: Any) -> PendingChanges | None:
        return changes_of(cls, calls, times)

    @on_caller
    def dict(self, name: str) -> Dict[Any, Any]:
        """Return the dict of this name. For type checkers, write `accounts: Dict[str, int] =
        store.dict("accounts")`."""
        return Dict(self, name)

    @on_caller
    def cache(self, name: str, maxsize: int = 0, *, cull_frequency: int = 3, bytes_max: int = 0) -> Cache[Any]:
        """Return the cache of this name, for at most maxsize items and bytes_max bytes; 0 means no limit."""
        return Cache(self, name, maxsize, cull_frequency=cull_frequency, bytes_max=bytes_max)

    @on_caller
    def set(self, name: str) -> Set[Any]:
        """Return the set of this name."""
        return Set(self, name)

    @on_caller
    def list(self, name: str) -> List[Any]:
        """Return the list of this name."""
        return List(self, name)

    @on_caller
    def sorted_set(self, name: str) -> SortedSet[Any]:
        """Return the sorted set of this name. It orders its members by their numeric scores."""
        return SortedSet(self, name)

    @on_caller
    def counter(self, name: str) -> Counter:
        """Return the counter of this name."""
        return Counter(self, name)

    @on_caller
    def flags(self, name: str, *, refresh_seconds: float = REFRESH_SECONDS) -> Flags:
        """Return the feature flags of this name. Reuse the returned object, because it caches the flags for
        refresh_seconds.
        """
        return Flags(self, name, refresh_seconds=refresh_seconds)

    @on_caller
    def queue(
        self, name: str, maxsize: int = 0, *, attempts_max: int = 0, lease_seconds: float = QUEUE_LEASE_SECONDS
    ) -> Queue[Any]:
        """Return the queue of this name, for at most maxsize waiting messages; 0 means no limit."""
        return Queue(self, name, maxsize, attempts_max=attempts_max, lease_seconds=lease_seconds)

    @on_caller
    def lock(self, name: str, *, lease_seconds: float = LEASE_SECONDS) -> Lock:
        """Return the lock of this name. lease_seconds: how long the lock stays locked after its holder has died."""
        return Lock(self, name, lease_seconds=lease_seconds)

    @on_caller
    def rlock(self, name: str, *, lease_seconds: float = LEASE_SECONDS) -> RLock:
        """Return the lock of this name as a reentrant lock: its holder may acquire it again."""
        return RLock(self, name, lease_seconds=lease_seconds)

    @on_caller
    def rwlock(self, name: str, *, lease_seconds: float = LEASE_SECONDS) -> RWLock:
        """Return the read-write lock of this name. Either many readers or one writer can hold it."""
        return RWLock(self, name, lease_seconds=lease_seconds)

    @on_caller
    def semaphore(self, name: str, value: int = 1, *, lease_seconds: float = LEASE_SECONDS) -> Semaphore:
        """Return the semaphore of this name, for `value` holders at a time."""
        return Semaphore(self, name, value, lease_seconds=lease_seconds)

    @on_caller
    def election(self, name: str, candidate: Any = None, *, lease_seconds: float = LEASE_SECONDS) -> Election:
        """Return the election of this name. `candidate` identifies the caller, by default by host name and process
        id."""
        return Election(self, name, candidate, lease_seconds=lease_seconds)

    @on_caller
    def party(self, name: str, member: Any = None, *, lease_seconds: float = LEASE_SECONDS) -> Party:
        """Return the party of this name, which lists the running processes that have joined it. `member` identifies the
        caller, by default by host name and process id.
        """
        return Party(self, name, member, lease_seconds=lease_seconds)

    @on_caller
    def barrier(
        self,
        name: str,
        parties: int,
        action: Callable[[], object] | None = None,
        timeout: float | None = None,
        *,
        lease_seconds: float = LEASE_SECONDS,
    ) -> Barrier:
        """Return the barrier of this name, at which callers wait for each other. `parties` is the number of callers."""
        return Barrier(self, name, parties, action, timeout, lease_seconds=lease_seconds)

    @on_caller
    def double_barrier(self, name: str, parties: int, *, lease_seconds: float = LEASE_SECONDS) -> DoubleBarrier:
        """Return the double barrier of this name. It makes callers wait for each other at the start and at the end of a
        `with` block. `parties` is the number of callers.
        """
        return DoubleBarrier(self, name, parties, lease_seconds=lease_seconds)

    @on_caller
    def event(self, name: str) -> Event:
        """Return the event of this name."""
        return Event(self, name)

    @on_caller
    def rate_limiter(self, name: str, limit: float, seconds: float = 1.0) -> RateLimiter:
        """Return the rate limiter of this name, which allows `limit` calls per `seconds`."""
        return RateLimiter(self, name, limit, seconds)

    @on_caller
    def once(
        self,
        name: str,
        schedule: str | float | timedelta | None = None,
        *,
        time_zone: str | tzinfo = "UTC",
        missed: Literal["skip", "latest", "all"] = "skip",
        late_seconds: float = LATE_SECONDS,
        again: bool = False,
        lease_seconds: float = LEASE_SECONDS,
    ) -> Once:
        """Return the scheduled job of this name, which runs in one process at a time. See Once for the arguments."""
        return Once(
            self,
            name,
            schedule,
            time_zone=time_zone,
            missed=missed,
            late_seconds=late_seconds,
            again=again,
            lease_seconds=lease_seconds,
        )

    @on_caller
    def transact(self, change: Callable[[Transaction], R], timeout_seconds: float = TRANSACTION_SECONDS) -> R:
        """Run the function as a transaction over any number of dicts: its changes are applied atomically.

            def move(transaction):
                accounts = transaction.dict("accounts")
                accounts["ann"] -= 5
                accounts["bob"] = accounts.get("bob", 0) + 5
                transaction.put("mails", "bob")  # added to this queue together with the changes, or not at all

            store.transact(move)

        Returns the result of the function. If another caller has changed a value that the function read, nothing is
        changed, and the function is called again. The function should therefore have no other side effects. Raises
        Conflict if every attempt within timeout_seconds has such a conflict. If the function raises, the exception
        reaches the caller, and nothing is changed.
        """
        return transact(self, change, timeout_seconds)

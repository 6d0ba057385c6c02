"""Named data structures that are replicated on every node of a cluster: dicts, locks, queues and more.

    from geraft.structures import Structures

    store = geraft.open("n1", Structures, id="n1", members={...})
    store.dict("accounts")["ann"] = 500

Each structure has two sides. The handle (Dict, Lock, ...) is what callers use; each of its methods sends a command or a
query. The state (DictState, ...) is what every node holds and changes while it applies the log.

store          Structures, the app: one method for each kind of structure
base/          the common parts of all structures: state, handles, snapshots, feature levels
collections/   Dict, Cache, Transaction, Flags, Set, List, SortedSet, Counter, Event
coordination/  leases, locks, semaphores, elections, parties, barriers, scheduled jobs, rate limits
queueing/      Queue, QueueGroup, Worker
"""

TYPE_CHECKING = False  # as in typing, which takes longer to import than all of this
if TYPE_CHECKING:
    from geraft.structures.collections.caches import Cache
    from geraft.structures.collections.counters import Counter
    from geraft.structures.collections.dicts import Dict
    from geraft.structures.collections.events import Event
    from geraft.structures.collections.flags import Flag, Flags
    from geraft.structures.collections.lists import List
    from geraft.structures.collections.sets import Set
    from geraft.structures.collections.sorted_sets import SortedSet
    from geraft.structures.collections.transactions import Transaction
    from geraft.structures.coordination.barriers import Barrier, DoubleBarrier
    from geraft.structures.coordination.elections import Election, Leader, Party
    from geraft.structures.coordination.lease_renewer import Token
    from geraft.structures.coordination.limiters import RateLimiter
    from geraft.structures.coordination.locks import Lock, RLock, RWLock, Semaphore
    from geraft.structures.coordination.once import Once, Slot, Slots
    from geraft.structures.queueing.queue_state import Sizes
    from geraft.structures.queueing.queues import DeadLetter, Message, Queue
    from geraft.structures.queueing.workers import QueueGroup, Worker
    from geraft.structures.store import Structures
    from geraft.watches.watch import FellBehind, KeyChange

__all__ = [
    "Barrier",
    "Cache",
    "Counter",
    "DeadLetter",
    "Dict",
    "DoubleBarrier",
    "Election",
    "Event",
    "FellBehind",
    "Flag",
    "Flags",
    "KeyChange",
    "Leader",
    "List",
    "Lock",
    "Message",
    "Once",
    "Party",
    "Queue",
    "QueueGroup",
    "RLock",
    "RWLock",
    "RateLimiter",
    "Semaphore",
    "Set",
    "Sizes",
    "Slot",
    "Slots",
    "SortedSet",
    "Structures",
    "Token",
    "Transaction",
    "Worker",
]

if not TYPE_CHECKING:
    from geraft.common.lazy import lazy_exports

    __getattr__, __dir__ = lazy_exports(
        globals(),
        {
            "geraft.structures.coordination.barriers": ["Barrier", "DoubleBarrier"],
            "geraft.structures.collections.caches": ["Cache"],
            "geraft.structures.collections.counters": ["Counter"],
            "geraft.structures.collections.dicts": ["Dict"],
            "geraft.structures.coordination.elections": ["Election", "Leader", "Party"],
            "geraft.structures.collections.events": ["Event"],
            "geraft.structures.collections.flags": ["Flag", "Flags"],
            "geraft.structures.coordination.lease_renewer": ["Token"],
            "geraft.structures.coordination.limiters": ["RateLimiter"],
            "geraft.structures.collections.lists": ["List"],
            "geraft.structures.coordination.locks": ["Lock", "RLock", "RWLock", "Semaphore"],
            "geraft.structures.coordination.once": ["Once", "Slot", "Slots"],
            "geraft.structures.queueing.queue_state": ["Sizes"],
            "geraft.structures.queueing.queues": ["DeadLetter", "Message", "Queue"],
            "geraft.structures.collections.sets": ["Set"],
            "geraft.structures.collections.sorted_sets": ["SortedSet"],
            "geraft.structures.store": ["Structures"],
            "geraft.structures.collections.transactions": ["Transaction"],
            "geraft.structures.queueing.workers": ["QueueGroup", "Worker"],
            "geraft.watches.watch": ["FellBehind", "KeyChange"],
        },
    )

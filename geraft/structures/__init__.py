"""Named data structures that are replicated on every node of a cluster: dicts, locks, queues and more.

    from geraft.structures import Structures

    store = geraft.open("n1", Structures, id="n1", members={...})
    store.dict("accounts")["ann"] = 500

Each structure has two sides. The handle (Dict, Lock, ...) is what callers use; each of its methods sends a command or a
query. The state (DictState, ...) is what every node holds and changes while it applies the log.

Shared by all structures:

store            Structures, the app: one method for each kind of structure
state            StructureState: names, deadlines and state hash on the nodes
snapshots        the state after one entry, encoded while later commands change it
argument_checks  checks of the arguments of commands before a command runs
levels           the feature level that introduced each command and parameter
hashes           the share of a structure in the hash of the state
own_code         the boundary between the structures and the commands of a subclass; copies has the copies of values
loans            the values that such a command shares with the structures until it ends
handle           StructureHandle, the base class of all handles
pages            reading of large structures page by page
views            keys(), items() and values() of dicts and sorted sets

Collections:

dicts         Dict; its state is in dict_state
caches        Cache
transactions  atomic changes of several keys and dicts
flags         feature flags, stored in a dict
sets          Set
lists         List
sorted_sets   SortedSet
counters      Counter
events        Event
limiters      RateLimiter

Locks, queues and jobs, which callers hold under a lease:

lease_state    leases on the nodes
lease_renewer  renewal of the leases of a process, by a thread of its own
block_exit     detection of the end of a `with` block, also after an exception of a signal handler
claims         ClaimHandle: acquire, wait and release; its state is in claim_state
locks          Lock, RLock, RWLock, Semaphore
elections      Election, Party
barriers       Barrier, DoubleBarrier
queues         Queue and Message; the state is in queue_state
takes          how a caller gets messages, and waits in line for them; its command is in queue_exchange
settling       how taken messages are acknowledged or returned, also during an outage
queue_groups   QueueGroup, which reads several queues as one
workers        Worker, which processes messages
postponing     delays and log intervals for messages that a worker leaves to others
once           Once, a scheduled job that runs in one process; schedules computes its times
task_support   what the workers of the plugins for background tasks share
"""

TYPE_CHECKING = False  # as in typing, which takes longer to import than all of this
if TYPE_CHECKING:
    from geraft.structures.barriers import Barrier, DoubleBarrier
    from geraft.structures.caches import Cache
    from geraft.structures.counters import Counter
    from geraft.structures.dicts import Dict
    from geraft.structures.elections import Election, Leader, Party
    from geraft.structures.events import Event
    from geraft.structures.flags import Flag, Flags
    from geraft.structures.lease_renewer import Token
    from geraft.structures.limiters import RateLimiter
    from geraft.structures.lists import List
    from geraft.structures.locks import Lock, RLock, RWLock, Semaphore
    from geraft.structures.once import Once, Slot, Slots
    from geraft.structures.queue_state import Sizes
    from geraft.structures.queues import DeadLetter, Message, Queue
    from geraft.structures.sets import Set
    from geraft.structures.sorted_sets import SortedSet
    from geraft.structures.store import Structures
    from geraft.structures.transactions import Transaction
    from geraft.structures.workers import QueueGroup, Worker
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
            "geraft.structures.barriers": ["Barrier", "DoubleBarrier"],
            "geraft.structures.caches": ["Cache"],
            "geraft.structures.counters": ["Counter"],
            "geraft.structures.dicts": ["Dict"],
            "geraft.structures.elections": ["Election", "Leader", "Party"],
            "geraft.structures.events": ["Event"],
            "geraft.structures.flags": ["Flag", "Flags"],
            "geraft.structures.lease_renewer": ["Token"],
            "geraft.structures.limiters": ["RateLimiter"],
            "geraft.structures.lists": ["List"],
            "geraft.structures.locks": ["Lock", "RLock", "RWLock", "Semaphore"],
            "geraft.structures.once": ["Once", "Slot", "Slots"],
            "geraft.structures.queue_state": ["Sizes"],
            "geraft.structures.queues": ["DeadLetter", "Message", "Queue"],
            "geraft.structures.sets": ["Set"],
            "geraft.structures.sorted_sets": ["SortedSet"],
            "geraft.structures.store": ["Structures"],
            "geraft.structures.transactions": ["Transaction"],
            "geraft.structures.workers": ["QueueGroup", "Worker"],
            "geraft.watches.watch": ["FellBehind", "KeyChange"],
        },
    )

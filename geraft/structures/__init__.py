"""Named structures that every node of a cluster holds alike: dicts, locks, queues and more.

    from geraft.structures import Structures

    store = geraft.open("n1", Structures, id="n1", members={...})
    store.dict("accounts")["ann"] = 500

store         Structures, the app, which gives the others
state         what they share on the nodes: names, kinds, deadlines, snapshots
hashes        what they count in the hash of the state
handle        what they share at their callers
pages         large ones, read in pages
views         what keys(), items() and values() give

dicts         Dict; dict_state has what it is on the nodes
caches        Cache; cache_state has what it is on the nodes
transactions  changes of several keys and dicts at once
flags         Flags, kept in a dict
sets          Set
lists         List
sorted_sets   SortedSet
counters      Counter
events        Event
limiters      RateLimiter

lease_state   what callers hold for a time; lease_renewer renews it in their process
claims        taking, waiting and giving back; claim_state has that on the nodes
locks         Lock, RLock, RWLock, Semaphore
elections     Election, Party
barriers      Barrier, DoubleBarrier
queues        Queue; queue_state has what it is on the nodes
once          Once, a job at certain times; schedules says at which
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
]

if not TYPE_CHECKING:
    from geraft.common.lazy import lazily

    __getattr__, __dir__ = lazily(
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
            "geraft.watches.watch": ["FellBehind", "KeyChange"],
        },
    )

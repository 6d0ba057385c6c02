"""Internal. Structures that hold values: dicts, caches, sets, lists, counters and others.

dicts            Dict
dict_state       the state of dicts, with their commands and queries
caches           Cache
cache_sizes      the sizes of a cache's items, for its limit in bytes
cache_answer     the answer to a process that keeps the values of a cache
pending_changes  which queries can pass pending entries
transactions     atomic changes of several keys and dicts
flags            feature flags, stored in a dict
sets             Set
lists            List
sorted_sets      SortedSet
counters         Counter
events           Event
"""

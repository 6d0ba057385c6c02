"""Structures that hold values: dicts, caches, sets, lists, counters and others.

dicts         Dict
dict_state    the state of dicts, with their commands and queries
caches        Cache
transactions  atomic changes of several keys and dicts
flags         feature flags, stored in a dict
sets          Set
lists         List
sorted_sets   SortedSet
counters      Counter
events        Event
"""

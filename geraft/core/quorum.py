"""Majorities of voters. A joint configuration has two groups of voters, and needs a majority in each (Raft
dissertation 4.3)."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable

Groups = Iterable[frozenset[str]]


def is_quorum(agreeing: Collection[str], groups: Groups) -> bool:
    """Return whether `agreeing` contains a majority of every group. False if there are no groups."""
    some = False
    for group in groups:
        some = True
        if 2 * len(group.intersection(agreeing)) <= len(group):
            return False
    return some


def quorums_meet(groups: Groups, others: Groups) -> bool:
    """Return whether every quorum of `groups` shares a voter with every quorum of `others` (4.1)."""
    others = list(others)
    return any(
        len(one) // 2 + 1 + len(other) // 2 + 1 > len(one | other)
        for one in groups
        for other in others
        if one and other
    )


def agreed_value(value_of: Callable[[str], float], groups: Groups) -> float:
    """Return the highest value that a majority of every group has reached, 0 without groups.

    If the values are match indexes, the result is the index that may be committed.
    """
    agreed = None
    for group in groups:
        values = sorted(map(value_of, group))
        reached = values[(len(values) - 1) // 2] if values else 0  # a majority has this value or a higher one
        agreed = reached if agreed is None else min(agreed, reached)
    return 0 if agreed is None else agreed

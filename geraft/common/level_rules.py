"""The rules by which entries are applied at each feature level (common/versions.py).

Nodes write nothing below OLDEST_WRITTEN_LEVEL. The rules of the lower levels serve stored data: the logs of stopped or
killed nodes, and the segments of continuous backups. Code that applies an entry reads a named rule, as in
`rules.fair_queues`, and compares no number. A new level adds its rules here. Released rules never change.
"""

from __future__ import annotations

from geraft.common.versions import FEATURE_LEVEL, OUTCOMES_LEVEL


class Rules:
    """The rules of one feature level. Get an instance from RULES, and do not change it."""

    def __init__(self, level: int) -> None:
        self.level = level

        self.bounded_sessions = level >= 1
        """Sessions expire when their records take too much room, and the victim is chosen by its use."""

        self.bounded_calls = level >= 2
        """Objects check the arguments of a call, and limit its nesting, its work and its results."""
        self.date_may_go_back = level >= 2
        """The date and time of an entry may be earlier than that of the entry before it."""
        self.feed_marks_within_log = level >= 2
        """No position of a feed is beyond the log."""
        self.waiting_takes = level >= 2
        """The write that stores a message assigns it to a claim that waits."""
        self.bounded_sql = level >= 2
        """SQL writes have allowlists, schema rules and limits, and costly ones wait for a verdict."""
        self.rewritten_sql = level == 2
        """SQL writes run with the safeguards of sql/level_2.py, which can change what a statement computes."""

        self.native_sql = level >= 3
        """SQL writes compute what SQLite computes, may defer foreign keys, and may not store 'now' in indexes."""
        self.strict_values = level >= 3
        """Structures store only values that a snapshot can hold, copy stored keys, add the members of a Python set in
        sorted order, and refuse a transaction with an invalid name before its first change."""
        self.strict_sorting = level >= 3
        """A list refuses to sort items without an order."""
        self.cache_counts_moves = level >= 3
        """The pages of a cache count an overwritten item as removed."""
        self.renewals_only_extend = level >= 3
        """A renewal never shortens a lease."""
        self.fair_queues = level >= 3
        """Waiting claims get messages in FIFO order, and a message that its caller releases uses no attempt."""
        self.databases = level >= 3
        """The commands of geraft.db are applied."""

        self.slot_offsets = level >= 4
        """The offset of a scheduled job's slot is measured from the slot itself, and not from the wall clock."""
        self.release_with_token = level >= 4
        """The release of a write lease may name the token of a commit, to ask whether that commit is the newest."""
        self.dropped_databases_are_free = level >= 4
        """Dropped databases do not count towards the limit of databases."""
        self.backup_marks = level >= 4
        """The position of a feed keeps the time and the error of a continuous backup."""

        self.reference_snapshots = level >= 5
        """A snapshot may refer to the files of databases."""

        self.caches_age_by_date = level >= 6
        """The items of caches also age by the date and time."""
        self.cache_deletions_recorded = level >= 6
        """The state records deletions from caches, so that outdated fills are dropped."""

        self.hashed_schemas = level >= 7
        """A state hash lists the schemas of the types that its node has used."""
        self.cache_byte_limits = level >= 7
        """A write to a cache from within a command passes the cache's limit in bytes."""

        self.outcomes = level >= OUTCOMES_LEVEL
        """The log has the outcomes of a user's commands in place of their calls, and no node runs them to apply it."""
        self.named_app = level >= 8
        """The state has the name of the cluster's app."""
        self.summed_replies = level >= 8
        """The state has a checksum of the replies of a user's state machine."""
        self.cache_drops_small_items = level >= 8
        """A cache's limit in bytes counts an overhead for each item, and also drops small items."""


RULES = tuple(Rules(level) for level in range(FEATURE_LEVEL + 1))
"""The rules of each feature level, by its number."""

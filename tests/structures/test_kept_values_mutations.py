"""Each way to break rule 37 makes a test of test_kept_values.py fail."""

from __future__ import annotations

from pathlib import Path

import pytest
from broken_package import Mutation, noticed_by

pytestmark = pytest.mark.slow

TESTS = Path(__file__).resolve().with_name("test_kept_values.py")
KEPT = "frameworks/kept_values.py"
CACHES = "structures/collections/caches.py"
PENDING = "structures/collections/pending_changes.py"
CHANGE = ("test_rule_37_change_is_seen_after_a_read_of_another_key",)
OVERFLOW = ("test_rule_37_large_item_is_dropped_by_a_pending_write_of_another_key",)
PENDING_EXPIRY = ("test_rule_37_item_expires_with_a_pending_entry",)
IDLE_EXPIRY = ("test_rule_37_item_expires_without_an_entry",)
ANY_QUERY = ("test_rule_37_query_that_passes_has_one_answer_after_each_entry",)

MUTATIONS = (
    Mutation("changed keys stay", KEPT, "self._drop(answer.changed_keys)", "pass", CHANGE),
    Mutation("items stay if the changes are unknown", KEPT, "self._items.clear()", "pass", CHANGE),
    Mutation("changes are not recorded", CACHES, "self._changes.note(key)", "pass", CHANGE),
    Mutation("the record outlives a clear", CACHES, "self._watched.pop(name, None)", "pass", CHANGE),
    Mutation("keys of passed entries stay", CACHES, "+= pending_changes.written_keys(name)", "+= []", CHANGE),
    Mutation("a write of the key is passed", PENDING, " or not writes.keys.isdisjoint(keys)", "", CHANGE),
    Mutation("a cull is passed", PENDING, "> self.maxsize", "> self.maxsize + 1", CHANGE),
    Mutation(
        "an overflow in bytes is passed",
        PENDING,
        "return isinstance(held, CacheState) and",
        "return False and",
        OVERFLOW,
    ),
    Mutation("pending items have no size", PENDING, "+= sum(sizes)", "+= 0", OVERFLOW),
    Mutation("a refused size counts", PENDING, " and are_sizes(sizes)", "", OVERFLOW),
    Mutation("an unlisted command is passed", PENDING, "self._changed_names.add(name)", "pass", ANY_QUERY),
    Mutation(
        "a user's command is passed",
        PENDING,
        "is None:\n            return None",
        "is None:\n            continue",
        ("test_rule_37_no_read_passes_an_old_call_of_a_users_command",),
    ),
    Mutation("a write of another kind is passed", PENDING, "writes.kind != kind or ", "", ANY_QUERY),
    Mutation("a read of all keys passes a write", PENDING, "return writes is not None or ", "return ", ANY_QUERY),
    Mutation("a read of all keys passes an expiry", PENDING, "bool(held.deadlines)", "False", ANY_QUERY),
    Mutation("an expiry is passed", PENDING, "<= latest_seconds", "<= 0", PENDING_EXPIRY),
    Mutation("skipped time is ignored", PENDING, "if earlier_lead_seconds is not None", "if False", PENDING_EXPIRY),
    Mutation("passed entries age no item", CACHES, "pending_changes.latest_seconds(self, held)", "0", PENDING_EXPIRY),
    Mutation("kept items do not age", KEPT, " - abs(wall_clock() - validity.asked_at_seconds)", "", IDLE_EXPIRY),
    Mutation("the last entry counts as new", CACHES, " + self._geraft_entry_age_seconds()", "", IDLE_EXPIRY),
    Mutation("a new deadline is no change", CACHES, "self._held[name].item_changes(key)", "pass", IDLE_EXPIRY),
    Mutation(
        "an overdue item is kept as missing",
        KEPT,
        "if is_overdue or ",
        "if ",
        ("test_rule_37_item_returns_when_a_wrong_clock_is_corrected",),
    ),
    Mutation(
        "items are used up to the known commit index",
        KEPT,
        "lease.read_index >",
        "lease.commit_index >",
        ("test_rule_37_answer_of_the_leader_does_not_cover_pending_entries",),
    ),
    Mutation(
        "each answer covers the pending entries",
        KEPT,
        "= lease.commit_index",
        "= lease.read_index",
        ("test_rule_37_answer_of_the_leader_does_not_cover_pending_entries",),
    ),
    Mutation(
        "items are used in another run",
        KEPT,
        " or lease.run != validity.run",
        "",
        ("test_rule_37_passed_entry_is_replaced_in_another_term",),
    ),
    Mutation(
        "the passed entries of any node count",
        KEPT,
        " and answer.passed[0] == lease.run",
        "",
        ("test_rule_37_entries_that_another_node_has_passed_count_for_nothing",),
    ),
    Mutation(
        "an answer is merged at any position",
        KEPT,
        "self._position(lease.run) == since",
        "True",
        ("test_rule_37_changes_since_a_later_position_do_not_apply_to_earlier_items",),
    ),
    Mutation(
        "a read overlaps a change",
        KEPT,
        " or self._validity is not validity",
        "",
        ("test_rule_37_read_of_two_keys_does_not_mix_two_answers",),
    ),
    Mutation(
        "items are valid during a change",
        KEPT,
        "self._validity = None",
        "pass",
        ("test_rule_37_interrupted_answer_leaves_no_item",),
    ),
    Mutation(
        "a user's time_passed is passed",
        PENDING,
        "not is_built_in(kind.time_passed)",
        "False",
        ("test_rule_37_no_read_passes_the_time_of_a_users_class",),
    ),
    Mutation(
        "an own set outlives later entries",
        KEPT,
        " or lease.read_index != own.read_index",
        "",
        ("test_rule_37_own_set_is_overtaken_before_its_answer",),
    ),
    Mutation(
        "an own set is used in another run",
        KEPT,
        " or lease.run != own.run",
        "",
        ("test_rule_37_own_set_is_lost_in_a_restore",),
    ),
    Mutation(
        "an own set does not age",
        KEPT,
        " - abs(wall_clock() - own.sent_at_seconds)",
        "",
        ("test_rule_37_own_set_expires_while_its_answer_travels",),
    ),
)


def test_each_broken_rule_of_kept_values_is_detected(tmp_path: Path) -> None:
    assert noticed_by(MUTATIONS, "", TESTS, tmp_path) == {one.name: set(one.tests) for one in MUTATIONS}

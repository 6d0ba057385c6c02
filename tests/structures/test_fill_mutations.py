"""Each breach of rule 38 makes a test of test_fills.py fail."""

from __future__ import annotations

from pathlib import Path

import pytest
from broken_package import Mutation, noticed_by

pytestmark = pytest.mark.slow

STATE = "structures/base/state.py"
CACHES = "structures/collections/caches.py"
FILLS = "frameworks/fills.py"

DELETED = ("test_rule_38_deletion_after_the_first_miss_drops_the_fill",)
EXISTS = ("test_rule_38_fill_replaces_no_value",)
RESTORED = ("test_rule_38_count_of_a_lost_history_drops_the_fill",)
READS = ("test_rule_38_set_waits_only_in_a_request_that_reads",)
MISSING = ("test_rule_38_set_waits_only_while_its_key_counts_as_missing",)
ORDER = ("test_rule_38_fills_precede_other_writes",)

MUTATIONS = (
    Mutation("a fill replaces a value", CACHES, "if fill[0] not in held.items", "", EXISTS),
    Mutation(
        "only existing keys count", CACHES, "deletion(name, keys or None)", "deletion(name, keys[:count])", DELETED
    ),
    Mutation("clear is not recorded", CACHES, "self._geraft_record_deletion(name)", "pass", DELETED),
    Mutation("a deleted cache is not recorded", STATE, "self._geraft_record_deletion(name)", "pass", DELETED),
    Mutation("an earlier deletion drops a fill", STATE, "deletion_count < max", "deletion_count <= max", DELETED),
    Mutation(
        "snapshots lack the buckets",
        STATE,
        "not in UNSAVED_ATTRIBUTES",
        "not in UNSAVED_ATTRIBUTES and 'last_del' not in key",
        DELETED,
    ),
    Mutation("any high count passes", STATE, "deletion_count > self._geraft_deletion_count", "False", RESTORED),
    Mutation("the last miss counts", FILLS, "misses.setdefault", "misses.__setitem__", DELETED),
    Mutation("sets wait in a POST", FILLS, "method in READING_METHODS", "method", READS),
    Mutation("sets wait after a change of data", FILLS, 'not name.startswith("cache_")', "False", READS),
    Mutation("a miss outlasts a write", FILLS, "self.misses.clear()  #", "pass  #", MISSING),
    Mutation("a miss outlasts a hit", FILLS, "fills.misses.pop(", "fills.misses.get(", MISSING),
    Mutation("a miss outlasts its fill", FILLS, "self.misses.pop(", "self.misses.get(", MISSING),
    Mutation("a write passes the fills", "objects/link.py", "waiting.before_command(self._method.name)", "pass", ORDER),
)


def test_each_broken_rule_of_fills_is_detected(tmp_path: Path) -> None:
    failed = noticed_by(MUTATIONS, "", Path(__file__).resolve().with_name("test_fills.py"), tmp_path)
    assert failed == {mutation.name: set(mutation.tests) for mutation in MUTATIONS}

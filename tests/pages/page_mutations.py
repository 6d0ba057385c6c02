"""Mutations of geraft/pages, each with the tests of test_page_rules.py that must fail: this proves that they can fail.

`old` must occur exactly once in its file. A change that moves it needs an update here.
"""

from __future__ import annotations

from broken_package import Mutation

MUTATIONS = (
    # Rule 25
    Mutation(
        "a commit is accepted on any base version",
        "state.py",
        "return is_current and ",
        "return ",
        ("test_rule_25_writer_whose_lease_has_expired_cannot_overwrite_a_later_commit",),
    ),
    Mutation(
        "only the number of the base version is compared",
        "state.py",
        "(base_version, base_token) == (self.head.version, self.head.token)",
        "base_version == self.head.version",
        ("test_rule_25_version_of_the_same_number_in_a_lost_history_is_no_base",),
    ),
    Mutation(
        "a commit is accepted although staged pages are missing",
        "state.py",
        " and staged_count == self.staged_count",
        "",
        ("test_rule_25_commit_is_refused_if_its_staged_pages_were_dropped",),
    ),
    Mutation(
        "the staged pages of another writer are committed",
        "state.py",
        " and self.holder in (token, None)",
        "",
        ("test_rule_25_staged_pages_belong_to_the_holder_alone",),
    ),
    Mutation(
        "pages are staged without the lease",
        "app.py",
        " or database.holder != token",
        "",
        ("test_rule_25_staged_pages_belong_to_the_holder_alone",),
    ),
    Mutation(
        "a version is confirmed below the feature level of the queue",
        "app.py",
        " == TOKEN_BYTES and self.app.context.feature_level >= QUEUE_LEVEL",
        " == TOKEN_BYTES",
        ("test_rule_25_version_is_confirmed_only_from_the_feature_level_of_the_queue_on",),
    ),
    Mutation(
        "any version is confirmed",
        "app.py",
        "self._state_of(name).head.token == request[at:]",
        "True",
        ("test_rule_25_version_is_confirmed_only_from_the_feature_level_of_the_queue_on",),
    ),
    Mutation(
        "a dropped database makes room below the feature level of the queue",
        "app.py",
        "DROPPED_MAX if self.app.context.feature_level >= QUEUE_LEVEL else 0",
        "DROPPED_MAX",
        ("test_rule_18_dropped_database_makes_room_only_from_the_feature_level_of_the_queue_on",),
    ),
    # Rule 26
    Mutation(
        "a page store is kept although its last commit is not in the log",
        "directory.py",
        "len(body) >= COMMIT_HEAD.size and COMMIT_HEAD.unpack_from(body)[0] + 1 == head.version",
        "True",
        ("test_rule_26_page_store_with_a_commit_that_the_log_has_lost_is_rebuilt",),
    ),
    Mutation(
        "any entry at the right index counts as the last commit of a page store",
        "directory.py",
        "len(body) >= COMMIT_HEAD.size and COMMIT_HEAD.unpack_from(body)[0] + 1 == head.version",
        "bool(read_entry(head.entry_index))",
        ("test_rule_26_page_store_with_a_commit_that_the_log_has_lost_is_rebuilt",),
    ),
    Mutation(
        "a page store that is behind the snapshot is kept",
        "directory.py",
        " and head == snapshot.databases[name].head",
        "",
        ("test_rule_26_page_store_behind_the_snapshot_is_rebuilt",),
    ),
    Mutation(
        "commits that the page store already has are applied again",
        "app.py",
        "if store.head.version < head.version:",
        "if True:",
        ("test_rule_26_page_store_of_this_log_is_kept_and_gets_no_commit_twice",),
    ),
    Mutation(
        "a page store that is ahead of the log is hashed and copied",
        "app.py",
        "any(map(self._is_ahead, self._files.stores))",
        "False",
        ("test_rule_26_page_store_that_is_ahead_gives_no_snapshot_and_no_hash",),
    ),
    Mutation(
        "a snapshot lacks postponed commits",
        "app.py",
        "self._files.resume()\n        for store",
        "for store",
        ("test_rule_26_snapshot_and_hash_include_postponed_commits",),
    ),
    Mutation(
        "the hash lacks postponed commits",
        "app.py",
        "self._files.resume()\n        state",
        "state",
        ("test_rule_26_snapshot_and_hash_include_postponed_commits",),
    ),
    # Rule 27
    Mutation(
        "the checksum of a page is ignored",
        "file.py",
        " or checksum_of(number, page) != checksum",
        "",
        (
            "test_rule_27_damaged_page_is_not_read",
            "test_rule_27_difference_is_not_applied_to_a_damaged_page_and_a_restart_repairs_it",
            "test_rule_27_no_snapshot_is_made_of_damaged_pages",
        ),
    ),
    Mutation(
        "the checksum of a page does not cover its number",
        "file.py",
        "crc32(page, number)",
        "crc32(page)",
        ("test_rule_27_no_snapshot_is_made_of_damaged_pages",),
    ),
    Mutation(
        "the sum of the checksums is ignored",
        "reader.py",
        'raise self.mark_damaged("pages are missing")',
        "pass",
        ("test_rule_27_no_snapshot_is_made_of_damaged_pages",),
    ),
    Mutation(
        "a damaged page store is kept",
        "store.py",
        "os.path.exists(self.path + DAMAGED) or ",
        "",
        ("test_rule_27_difference_is_not_applied_to_a_damaged_page_and_a_restart_repairs_it",),
    ),
    Mutation(
        "the seal of the header is ignored",
        "file.py",
        "row == sealed(*row[:5])",
        "True",
        ("test_rule_27_damaged_header_is_not_used",),
    ),
    Mutation(
        "a lost page counts as empty",
        "store.py",
        "delta.number <= self.head.page_count",
        "False",
        ("test_rule_27_lost_page_is_not_taken_for_an_empty_one",),
    ),
    Mutation(
        "damaged staged pages are committed",
        "store.py",
        "self._sum(STAGED_SUM) != self._staged_sum",
        "False",
        ("test_rule_27_staged_pages_are_not_committed_after_damage",),
    ),
    Mutation(
        "a wrong version is migrated",
        "directory.py",
        " and COMMIT_HEAD.unpack_from(body)[0] + 1 == head.version",
        "",
        ("test_rule_27_format_1_is_migrated_only_if_its_header_is_right",),
    ),
    Mutation(
        "a full hash uses the stored checksums instead of the pages",
        "app.py",
        " if anew else sums",
        " if False else sums",
        ("test_rule_27_hash_of_the_whole_state_reads_the_pages_from_the_disk",),
    ),
    # Rule 29
    Mutation(
        "a commit is foreseen although its lease in the log may expire",
        "state.py",
        " and not self.writers",
        "",
        ("test_rule_29_commit_is_not_foreseen_if_its_staged_pages_may_expire_first",),
    ),
    Mutation(
        "a commit is foreseen although its database does not exist",
        "state.py",
        "self.head.version > 0 and ",
        "",
        ("test_rule_29_commit_is_not_foreseen_for_a_database_that_does_not_exist",),
    ),
)

"""Mutations of geraft/pages, each with the tests of test_page_rules.py that must fail: this proves that they can fail.

`old` must occur exactly once in its file. A change that moves it needs an update here.
"""

from __future__ import annotations

from broken_package import Mutation

MUTATIONS = (
    # Rule 25
    Mutation(
        "commit on any version",
        "state.py",
        "return is_current and ",
        "return ",
        ("test_rule_25_writer_whose_lease_has_expired_cannot_overwrite_a_later_commit",),
    ),
    Mutation(
        "compare only the number of the base version",
        "state.py",
        "(base_version, base_token) == (self.head.version, self.head.token)",
        "base_version == self.head.version",
        ("test_rule_25_version_of_the_same_number_in_a_lost_history_is_no_base",),
    ),
    Mutation(
        "commit with a part of the staged pages",
        "state.py",
        " and staged_count == self.staged_count",
        "",
        ("test_rule_25_commit_is_refused_if_its_staged_pages_were_dropped",),
    ),
    Mutation(
        "commit the staged pages of another writer",
        "state.py",
        " and self.holder in (token, None)",
        "",
        ("test_rule_25_staged_pages_belong_to_the_holder_alone",),
    ),
    Mutation(
        "stage without the lease",
        "app.py",
        " or database.holder != token",
        "",
        ("test_rule_25_staged_pages_belong_to_the_holder_alone",),
    ),
    # Rule 26
    Mutation(
        "keep a page store whose last commit the log lacks",
        "directory.py",
        "encode_request(Kind.COMMIT, name, head.token) in read_entry(head.entry_index)",
        "True",
        ("test_rule_26_page_store_with_a_commit_that_the_log_has_lost_is_rebuilt",),
    ),
    Mutation(
        "take any entry at its index for the last commit of a page store",
        "directory.py",
        "encode_request(Kind.COMMIT, name, head.token) in read_entry(head.entry_index)",
        "bool(read_entry(head.entry_index))",
        ("test_rule_26_page_store_with_a_commit_that_the_log_has_lost_is_rebuilt",),
    ),
    Mutation(
        "keep a page store that is behind the snapshot",
        "directory.py",
        " and head == snapshot.databases[name].head",
        "",
        ("test_rule_26_page_store_behind_the_snapshot_is_rebuilt",),
    ),
    Mutation(
        "apply commits that the page store has",
        "app.py",
        "if store.head.version < head.version:",
        "if True:",
        ("test_rule_26_page_store_of_this_log_is_kept_and_gets_no_commit_twice",),
    ),
    Mutation(
        "hash and copy a page store that is ahead",
        "app.py",
        "any(map(self._is_ahead, self._files.stores))",
        "False",
        ("test_rule_26_page_store_that_is_ahead_gives_no_snapshot_and_no_hash",),
    ),
    # Rule 27
    Mutation(
        "ignore the checksum of a page",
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
        "leave the number of a page out of its checksum",
        "file.py",
        "crc32(page, number)",
        "crc32(page)",
        ("test_rule_27_no_snapshot_is_made_of_damaged_pages",),
    ),
    Mutation(
        "ignore the sum of the checksums",
        "reader.py",
        "if total != self._checksum:",
        "if False:",
        ("test_rule_27_no_snapshot_is_made_of_damaged_pages",),
    ),
    Mutation(
        "keep a damaged page store",
        "store.py",
        "os.path.exists(self.path + DAMAGED) or ",
        "",
        ("test_rule_27_difference_is_not_applied_to_a_damaged_page_and_a_restart_repairs_it",),
    ),
    Mutation(
        "hash the stored checksums in place of the pages",
        "app.py",
        " if anew else sums",
        " if False else sums",
        ("test_rule_27_hash_of_the_whole_state_reads_the_pages_from_the_disk",),
    ),
)

"""The rules of safety for databases (docs/hazards.md). page_mutations.py breaks each of them."""

from __future__ import annotations

from contextlib import closing
from unittest.mock import patch

import pytest
from single_app import NAME, change_store, page, single_app, store_path, token

from geraft.errors import Refused, SnapshotFailed, StorageCorrupt
from geraft.pages.commands import (
    COMMIT_HEAD,
    DROPPED,
    LEASE_SECONDS,
    QUEUE_LEVEL,
    TOKEN_BYTES,
    Kind,
    decode_commit,
    encode_request,
)
from geraft.pages.deltas import encode_difference, encode_whole
from geraft.pages.reader import PageReader

DAMAGE = "UPDATE slots SET data = zeroblob(4096)"
AS_TEXT = "UPDATE slots SET data = CAST(x'ff' AS TEXT)"

# 25: pages apply only to the version from which they were made


def test_rule_25_writer_whose_lease_has_expired_cannot_overwrite_a_later_commit() -> None:
    with single_app() as node:
        node.commit_in_turn("a")
        node.write(Kind.ACQUIRE, "s")
        node.pass_time(LEASE_SECONDS)
        node.commit_in_turn("b", 1, "a")
        assert not node.commit("s", 1, "a")
        assert node.pages == {1: page("b")}


def test_rule_25_version_of_the_same_number_in_a_lost_history_is_no_base() -> None:
    """The writer has read version 2 before the cluster was restored to version 1."""
    with single_app() as node:
        node.commit_in_turn("ab")
        node.write(Kind.ACQUIRE, "s")
        assert not node.commit("s", 2, "x")
        assert node.pages == {1: page("b")}


def test_rule_25_commit_is_refused_if_its_staged_pages_were_dropped() -> None:
    with single_app() as node:
        node.commit_in_turn("a")
        for number in (1, 2):
            node.pass_time(number * LEASE_SECONDS)
            node.write(Kind.ACQUIRE, "s")
            assert node.write(Kind.STAGE, "s", encode_whole(number, page("s"))).is_accepted
        assert not node.commit("s", 1, "a", b"", staged=2)
        assert node.pages == {1: page("a")}


def test_rule_25_staged_pages_belong_to_the_holder_alone() -> None:
    with single_app() as node:
        node.commit_in_turn("a")
        node.write(Kind.ACQUIRE, "h")
        node.write(Kind.ACQUIRE, "s")
        assert node.write(Kind.STAGE, "h", encode_whole(1, page("h"))).is_accepted
        assert not node.write(Kind.STAGE, "s", encode_whole(2, page("s"))).is_accepted
        assert not node.commit("s", 1, "a", b"", staged=1)
        assert node.pages == {1: page("a")}
        assert node.commit("h", 1, "a", b"", staged=1)
        assert node.pages == {1: page("h")}


def test_rule_25_version_is_confirmed_only_from_the_feature_level_of_the_queue_on() -> None:
    """A member of 0.3.0 refuses such an entry, so all members must refuse it below that level."""
    with single_app() as node:
        node.commit_in_turn("ab")
        with pytest.raises(Refused, match="this is no command of a database: its body does not fit its kind"):
            node.write(Kind.RELEASE, "s", token("b"))
        node.app.feature_level_raised(QUEUE_LEVEL)
        assert [node.write(Kind.RELEASE, "s", token(base)).is_accepted for base in "ab"] == [False, True]


def test_rule_18_dropped_database_makes_room_only_from_the_feature_level_of_the_queue_on() -> None:
    """A member of 0.3.0 counts it, and refuses the new one."""
    dropping, new = DROPPED.ljust(TOKEN_BYTES), encode_request(Kind.ACQUIRE, "new", token("n"))
    with single_app() as node, patch("geraft.pages.app.DATABASES_MAX", 1):
        node.commit_in_turn("a")
        body = COMMIT_HEAD.pack(1, token("a"), 1, 0) + encode_whole(1, page("d"))
        node.app.process_write(encode_request(Kind.COMMIT, NAME, dropping, body), 3)
        with pytest.raises(Refused, match="a cluster may have 1 databases"):
            node.app.process_write(new, 4)
        node.app.feature_level_raised(QUEUE_LEVEL)
        node.app.process_write(new, 5)
        assert [database.name for database in node.app._geraft_databases()] == ["new"]


# 26: a page store is kept only if this log leads to it


@pytest.mark.parametrize("replacement", ["", "xy"])
def test_rule_26_page_store_with_a_commit_that_the_log_has_lost_is_rebuilt(replacement: str) -> None:
    with single_app() as node:
        node.commit_in_turn("a" + replacement)
        log, node.log = node.log, node.log[:2]
        (node.directory / "databases").rename(node.directory / "unused")
        node.restart()
        node.commit_in_turn("b", 1, "a")
        node.log = log
        node.restart()
        assert node.pages == {1: page(("a" + replacement)[-1])}


def test_rule_26_page_store_behind_the_snapshot_is_rebuilt() -> None:
    with single_app() as node:
        node.commit_in_turn("ab")
        index = node.take_snapshot()
        del node.log[2:]
        node.restart()
        assert node.pages == {1: page("a")}
        node.restart(index)
        assert node.pages == {1: page("b")}


def test_rule_26_page_store_of_this_log_is_kept_and_gets_no_commit_twice() -> None:
    with single_app() as node:
        node.commit_in_turn("abc")
        path, log, hash_before = store_path(node.directory), node.log, node.hash(full=False)
        node.restart(replays=False)
        for index, command in enumerate(log, 1):
            node.app.process_write(command, index)
            assert node.pages == {1: page("c")}
        assert (store_path(node.directory), node.hash(full=False)) == (path, hash_before)


def test_rule_26_page_store_that_is_ahead_gives_no_snapshot_and_no_hash() -> None:
    with single_app() as node:
        node.commit_in_turn("ab")
        node.restart(replays=False)
        for index in (1, 2):
            node.app.process_write(node.log[index - 1], index)
        assert node.hash(full=False) is None
        with pytest.raises(SnapshotFailed, match="still replaying the commits"):
            node.app.copy_snapshot(2)


def test_rule_26_snapshot_and_hash_include_postponed_commits() -> None:
    with single_app() as node:
        node.commit_in_turn("a")
        checkpoints = node.app._files.get("default")._checkpoints
        checkpoints.is_paused = True
        node.commit_in_turn("b", 1, "a")
        assert node.pages == {1: page("a")}
        assert node.hash(full=False) == node.hash(full=True)
        checkpoints.is_paused = True
        node.commit_in_turn("c", 2, "b")
        node.restart(node.take_snapshot())
        assert node.pages == {1: page("c")}


# 27: a damaged page does not leave its node


def test_rule_27_damaged_page_is_not_read() -> None:
    with single_app() as node:
        node.commit_in_turn("a")
        change_store(node.directory, DAMAGE)
        with closing(PageReader(store_path(node.directory))) as reader:
            reader.begin()
            with pytest.raises(StorageCorrupt, match="page 1 has the wrong checksum"):
                reader.page(1)


def test_rule_27_difference_is_not_applied_to_a_damaged_page_and_a_restart_repairs_it() -> None:
    with single_app() as node:
        node.commit_in_turn("a")
        change_store(node.directory, DAMAGE)
        changed = b"b" + page("a")[1:]
        with pytest.raises(StorageCorrupt, match="restart the node"):
            node.commit("b", 1, "a", encode_difference(1, page("a"), changed))
        node.restart()
        assert node.pages == {1: changed}


@pytest.mark.parametrize(
    "damage", [DAMAGE, AS_TEXT, "DELETE FROM slots", "DELETE FROM pages", "UPDATE pages SET number = 2"]
)
def test_rule_27_no_snapshot_is_made_of_damaged_pages(damage: str) -> None:
    with single_app() as node:
        node.commit_in_turn("a")
        change_store(node.directory, damage)
        with pytest.raises(StorageCorrupt, match="is damaged"):
            node.take_snapshot()
        assert list(node.app.list_snapshots()) == []


@pytest.mark.parametrize("change", ["{0} = {0} + 1", "{0} = CAST({0} AS REAL)"])
@pytest.mark.parametrize("column", ["version", "token", "entry_index", "page_count", "checksum"])
def test_rule_27_damaged_header_is_not_used(column: str, change: str) -> None:
    with single_app() as node:
        node.commit_in_turn("a")
        change_store(node.directory, f"UPDATE head SET {change.format(column)}")
        for use in (lambda: node.pages, node.take_snapshot, lambda: node.commit("b", 1, "a")):
            with pytest.raises(StorageCorrupt, match="header row is wrong"):
                use()


def test_rule_27_lost_page_is_not_taken_for_an_empty_one() -> None:
    with single_app() as node:
        node.commit_in_turn("a")
        change_store(node.directory, "UPDATE pages SET number = 2")
        with pytest.raises(StorageCorrupt):
            node.commit("b", 1, "a", encode_difference(1, page("a"), b"b" + page("a")[1:]))


@pytest.mark.parametrize("damage", ["UPDATE staged SET number = 2", "UPDATE pages SET checksum = 0"])
def test_rule_27_staged_pages_are_not_committed_after_damage(damage: str) -> None:
    with single_app() as node:
        node.commit_in_turn("a")
        node.write(Kind.ACQUIRE, "b")
        node.write(Kind.STAGE, "b", encode_whole(1, page("b")))
        change_store(node.directory, damage)
        with pytest.raises(StorageCorrupt):
            node.commit("b", 1, "a", b"", staged=1)


@pytest.mark.parametrize("damage", ["", "version = 2", "page_count = 3", "checksum = 0"])
def test_rule_27_format_1_is_migrated_only_if_its_header_is_right(damage: str) -> None:
    with single_app() as node:
        node.write(Kind.ACQUIRE, "a")
        node.commit("a", 0, deltas=encode_whole(2, page("a")))
        path, downgrade = store_path(node.directory), "ALTER TABLE head DROP seal; PRAGMA user_version = 1;"
        change_store(node.directory, f"{downgrade} UPDATE head SET {damage or 'version = 1'}")
        node.restart()
        assert (store_path(node.directory) == path) == (not damage)
        node.commit_in_turn("b", 1, "a")
        assert node.pages == {1: page("b"), 2: page("a")}


def test_rule_27_hash_of_the_whole_state_reads_the_pages_from_the_disk() -> None:
    with single_app() as node:
        node.commit_in_turn("a")
        before = node.hash(full=True)
        assert before == node.hash(full=False)
        change_store(node.directory, DAMAGE)
        assert node.hash(full=True) != before
        node.restart()
        assert node.hash(full=True) == before


# 29: the leader foresees the result only of commits that are sure to be accepted


def test_rule_29_commit_is_not_foreseen_if_its_staged_pages_may_expire_first() -> None:
    with single_app() as node:
        node.commit_in_turn("a")
        node.write(Kind.ACQUIRE, "s")
        node.write(Kind.STAGE, "s", encode_whole(1, page("s")))
        command = encode_request(Kind.COMMIT, NAME, token("s"), COMMIT_HEAD.pack(1, token("a"), 2, 1))
        assert not node.app._state_of(NAME).is_sure_to_accept(decode_commit(command))
        node.pass_time(LEASE_SECONDS)
        assert not node.commit("s", 1, "a", b"", staged=1)


def test_rule_29_commit_is_not_foreseen_for_a_database_that_does_not_exist() -> None:
    with single_app() as node:
        deltas = encode_whole(1, page("s"))
        command = encode_request(Kind.COMMIT, NAME, token("s"), COMMIT_HEAD.pack(0, token("\0"), 2, 0) + deltas)
        assert not node.app._state_of(NAME).is_sure_to_accept(decode_commit(command))
        assert not node.commit("s", 0, deltas=deltas)

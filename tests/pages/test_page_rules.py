"""The rules of safety for databases (docs/internals/hazards.md). page_mutations.py breaks each of them."""

from __future__ import annotations

import errno
import os
import shutil
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest
from single_app import (
    NAME,
    SingleApp,
    damage_page,
    data_files,
    encode_pages,
    failing,
    flip_bit,
    is_open_as,
    markers,
    page,
    place_of,
    prefix_of,
    read_version,
    single_app,
    snapshot_path,
    token,
)

from geraft.common.platform import sync_file
from geraft.common.versions import FEATURE_LEVEL
from geraft.errors import Refused, SnapshotFailed, StorageCorrupt
from geraft.objects.app import ObjectApp
from geraft.pages.commands import (
    COMMIT_HEAD,
    DROPPED,
    LEASE_SECONDS,
    TOKEN_BYTES,
    Kind,
    decode_commit,
    encode_request,
)
from geraft.pages.deltas import encode_difference, encode_whole
from geraft.pages.extension import DatabasesExtension
from geraft.pages.files.fast_reads import make_fast_read
from geraft.pages.files.names import root_path
from geraft.pages.files.newest import newest_version
from geraft.pages.files.open_files import PagesDamaged
from geraft.pages.snapshots.references import HEADER_AT, split_reference
from geraft.pages.snapshots.stream import RECORD, Record
from geraft.replicated.pending_entries import PendingEntries
from geraft.simple import to_raft_app
from geraft.storage.snapshot_repositories import FileRepository
from geraft.structures import Structures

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
    """Logs of level 3 refuse such an entry."""
    with single_app() as node:
        node.level = 3
        node.restart()
        node.commit_in_turn("ab")
        with pytest.raises(Refused, match="this is no command of a database: its body does not fit its kind"):
            node.write(Kind.RELEASE, "s", token("b"))
        node.app.feature_level_raised(4)
        assert [node.write(Kind.RELEASE, "s", token(base)).is_accepted for base in "ab"] == [False, True]


def test_rule_18_dropped_database_makes_room_only_from_the_feature_level_of_the_queue_on() -> None:
    """Logs of level 3 count it, and refuse the new one."""
    dropping, new = DROPPED.ljust(TOKEN_BYTES), encode_request(Kind.ACQUIRE, "new", token("n"))
    with single_app() as node, patch("geraft.pages.app.DATABASES_MAX", 1):
        node.level = 3
        node.restart()
        node.commit_in_turn("a")
        body = COMMIT_HEAD.pack(1, token("a"), 1, 0) + encode_whole(1, page("d"))
        node.app.process_write(encode_request(Kind.COMMIT, NAME, dropping, body), 3)
        with pytest.raises(Refused, match="a cluster may have 1 databases"):
            node.app.process_write(new, 4)
        node.app.feature_level_raised(4)
        node.app.process_write(new, 5)
        assert [database.name for database in node.app.database_statuses()] == ["new"]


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
        files = data_files(node.directory)
        hash_before = node.hash(full=False)
        node.restart(replays=False)
        for index, command in enumerate(node.log, 1):
            node.app.process_write(command, index)
            assert node.pages == {1: page("c")}
        assert (data_files(node.directory), node.hash(full=False)) == (files, hash_before)


def test_rule_26_page_store_that_is_ahead_gives_no_snapshot_and_no_hash() -> None:
    with single_app() as node:
        node.commit_in_turn("ab")
        node.restart(replays=False)
        for index in (1, 2):
            node.app.process_write(node.log[index - 1], index)
        assert node.hash(full=False) is None
        with pytest.raises(SnapshotFailed, match="still replaying the commits"):
            node.app.copy_snapshot(2)


@pytest.mark.parametrize("refers", [False, True])
def test_rule_26_snapshot_and_hash_include_postponed_commits(refers: bool) -> None:
    with single_app(refers=refers) as node:
        node.commit_in_turn("a")
        node.app.allow_write_behind(lambda: True)
        node.commit_in_turn("b", 1, "a")
        assert node.pages == {1: page("a")}
        assert node.hash(full=False) == node.hash(full=True)
        node.commit_in_turn("c", 2, "b")
        node.restart(node.take_snapshot())
        assert node.pages == {1: page("c")}


def test_rule_26_postponed_commit_precedes_staged_pages() -> None:
    with single_app() as node:
        node.commit_in_turn("a")
        node.app.allow_write_behind(lambda: True)
        node.commit_in_turn("b", 1, "a")
        changed = b"c" + page("b")[1:]
        node.write(Kind.ACQUIRE, "c")
        node.write(Kind.STAGE, "c", encode_difference(1, page("b"), changed))
        assert node.commit("c", 2, "b", b"", staged=1)
        assert node.pages == {1: changed}


def test_rule_26_pages_that_the_page_store_has_committed_are_not_staged_again() -> None:
    with single_app() as node:
        node.write(Kind.ACQUIRE, "a")
        node.write(Kind.STAGE, "a", encode_whole(1, page("a")))
        assert node.commit("a", 0, deltas=b"", staged=1)
        node.commit_in_turn("b", 1, "a")
        node.restart()
        node.write(Kind.ACQUIRE, "c")
        node.write(Kind.STAGE, "c", encode_whole(2, page("c")))
        assert node.commit("c", 2, "b", b"", staged=1)
        assert node.pages == {1: page("b"), 2: page("c")}


@pytest.mark.parametrize("refers", [False, True])
def test_rule_26_page_store_without_the_staged_pages_of_the_snapshot_is_replaced(refers: bool) -> None:
    with single_app(refers=refers) as node:
        node.commit_in_turn("a")
        node.write(Kind.ACQUIRE, "b")
        node.write(Kind.STAGE, "b", encode_whole(2, page("b")))
        node.restart(node.take_snapshot())
        assert node.commit("b", 1, "a", b"", staged=1)
        assert node.pages == {1: page("a"), 2: page("b")}


def test_rule_26_page_store_whose_last_commit_this_log_refuses_is_rebuilt() -> None:
    """Both logs have the same entry 4. In the second log, entry 3 has made version 2 before it."""
    with single_app() as node:
        node.commit_in_turn("ab")
        body = COMMIT_HEAD.pack(1, token("a"), 2, 0) + encode_whole(1, page("x"))
        node.log[2] = encode_request(Kind.COMMIT, NAME, token("x"), body)
        with pytest.raises(PagesDamaged, match="commits that the log does not have"):
            node.restart()
        assert node.pages == {}
        node.restart()
        assert node.pages == {1: page("x")}


def test_rule_26_readers_get_no_page_store_of_another_log_while_the_node_starts() -> None:
    with single_app() as node:
        node.commit_in_turn("a")
        node.log.clear()
        node.restart()
        assert node.pages == {}


@pytest.mark.parametrize("refers", [False, True])
@pytest.mark.parametrize("block", ["page", "leaf"])
def test_rule_26_page_store_that_has_lost_an_unsynced_block_is_rebuilt(block: str, refers: bool) -> None:
    with single_app(refers=refers) as node:
        node.commit_in_turn("a")
        index = node.take_snapshot()
        node.commit_pages({2: page("b")})
        version = read_version(node.directory)
        flip_bit(*place_of(node.directory, version.pages.entry(2) if block == "page" else version.root.pages.top))
        node.restart(index)
        assert (node.pages, markers(node.directory)) == ({1: page("a"), 2: page("b")}, set())


def test_rule_26_snapshot_of_the_leader_replaces_a_page_store_of_the_same_version() -> None:
    with single_app(refers=True) as leader, single_app(refers=True) as node:
        leader.commit_in_turn("a")
        node.write(Kind.ACQUIRE, "a")
        assert node.commit("a", 0, deltas=encode_whole(1, page("x")))  # as after a fault in memory
        leader.write(Kind.ACQUIRE, "b")
        index = leader.take_snapshot()
        node.app.save_snapshot([leader.stream(index)], index)
        node.app.install_snapshot(index)
        assert (node.pages, node.hash(full=True)) == ({1: page("a")}, leader.hash(full=True))


# 27: a damaged page does not leave its node


def test_rule_27_damaged_page_is_not_read_and_its_file_is_marked() -> None:
    with single_app() as node:
        node.commit_in_turn("a")
        version = read_version(node.directory)
        assert version.page(1) == page("a")
        path = damage_page(node.directory)
        with pytest.raises(PagesDamaged, match="page 1 has the wrong checksum"):
            version.page(1)
        assert markers(node.directory) == {Path(f"{path}-damaged")}
        with pytest.raises(PagesDamaged, match="a process has marked it"):
            node.maintain_files()


def test_rule_27_fast_read_verifies_its_page_each_time() -> None:
    with single_app() as node:
        node.commit_pages({1: page("a"), 2: page("b")})
        read = make_fast_read(read_version(node.directory), lambda amount, offset: b"passed on", lambda: None)
        assert [read(4096, offset) for offset in (0, 4096, 8192)] == [b"passed on", page("b"), b"passed on"]
        damage_page(node.directory, 2)
        assert read(4096, 4096) == b"passed on"


@pytest.mark.parametrize("order", [sorted, reversed])
def test_rule_27_scan_reads_runs_and_verifies_each_page(order: Any) -> None:
    pages = {number: number.to_bytes(4) * 1024 for number in range(1, 201)}
    with single_app() as node, patch("geraft.pages.files.fast_reads.pread", wraps=os.pread) as pread:
        node.commit_pages(pages)
        damage_page(node.directory, 100)
        read = make_fast_read(read_version(node.directory), lambda amount, offset: b"passed on", lambda: None)
        found = {number: read(4096, 4096 * (number - 1)) for number in order(pages)}
        assert found == pages | {1: b"passed on", 100: b"passed on"}
        assert pread.call_count < 30


def test_rule_27_difference_is_not_applied_to_a_damaged_page_and_a_restart_repairs_it() -> None:
    with single_app() as node:
        node.commit_in_turn("a")
        damage_page(node.directory)
        changed = b"b" + page("a")[1:]
        with pytest.raises(PagesDamaged, match="restart the node"):
            node.commit("b", 1, "a", encode_difference(1, page("a"), changed))
        node.restart()
        assert node.pages == {1: changed}


def test_rule_27_cleaning_gives_a_damaged_page_no_new_checksum() -> None:
    with single_app() as node:
        node.commit_pages({1: page("a"), 2: page("a")})
        node.restart()  # the next commit begins a new file, and empties the small one
        path = damage_page(node.directory, 2)
        node.commit_pages({1: page("b")})
        assert markers(node.directory) == {Path(f"{path}-damaged")}
        with pytest.raises(PagesDamaged):
            read_version(node.directory).page(2)


def test_rule_27_no_full_snapshot_is_made_of_damaged_pages() -> None:
    with single_app() as node:
        node.commit_in_turn("a")
        damage_page(node.directory)
        with pytest.raises(PagesDamaged, match="is damaged"):
            node.take_snapshot()
        assert list(node.app.list_snapshots()) == []


@pytest.mark.parametrize("is_staged", [False, True])
def test_rule_27_stream_of_a_reference_ends_at_a_damaged_page(is_staged: bool) -> None:
    with single_app(refers=True) as node:
        node.commit_in_turn("a")
        node.write(Kind.ACQUIRE, "b")
        node.write(Kind.STAGE, "b", encode_whole(1, page("b")))
        index = node.take_snapshot()
        version = node.app._files.get(NAME).version()
        flip_bit(*place_of(node.directory, (version.staged if is_staged else version.pages).entry(1)))
        with pytest.raises(PagesDamaged, match="page 1 has the wrong checksum"):
            node.stream(index)


def test_rule_27_no_reference_is_made_of_a_marked_page_store() -> None:
    with single_app(refers=True) as node:
        node.commit_in_turn("a")
        damage_page(node.directory)
        with pytest.raises(PagesDamaged):
            read_version(node.directory).page(1)
        with pytest.raises(PagesDamaged, match="a process has marked it"):
            node.take_snapshot()
        assert list(node.app.list_snapshots()) == []


def test_rule_27_start_reads_the_synced_pages_of_a_marked_file() -> None:
    """The marker stays while the version has the damaged page. The log repairs it from the older snapshot."""
    with single_app(refers=True) as node:
        node.commit_in_turn("a")
        older = node.take_snapshot()
        node.commit_in_turn("b", 1, "a")
        newer = node.take_snapshot()
        path = damage_page(node.directory)
        with pytest.raises(PagesDamaged):
            read_version(node.directory).page(1)
        node.restart(newer)
        assert markers(node.directory) == {Path(f"{path}-damaged")}
        node.restart(older)
        assert (node.pages, markers(node.directory)) == ({1: page("b")}, set())


def test_rule_27_lost_database_is_not_taken_for_an_empty_one() -> None:
    with single_app(refers=True) as node:
        node.commit_in_turn("a")
        index = node.take_snapshot()
        shutil.rmtree(node.directory / "databases")
        node.voter_count = 2  # a full snapshot does not look for markers
        node.restart(index)
        assert node.hash(full=False) is None
        for use in (node.take_snapshot, node.maintain_files, lambda: node.commit("b", 1, "a")):
            with pytest.raises(PagesDamaged, match="is missing or damaged"):
                use()


def test_rule_27_node_finds_a_missing_file_that_it_has_open() -> None:
    with single_app() as node:
        node.commit_in_turn("a")
        data_files(node.directory).pop().unlink()
        with pytest.raises(PagesDamaged, match="the file is missing"):
            node.maintain_files()


def test_rule_27_damaged_root_file_is_not_used_and_the_node_writes_it_again() -> None:
    with single_app() as node:
        node.commit_in_turn("a")
        path = Path(root_path(prefix_of(node.directory)))
        flip_bit(path, path.read_bytes().index(token("a")))
        assert newest_version(prefix_of(node.directory)) is None
        node.maintain_files()
        assert (read_version(node.directory).head.token, node.pages) == (token("a"), {1: page("a")})


def test_rule_27_damaged_map_is_not_used() -> None:
    with single_app() as node:
        node.commit_pages({1: page("a"), 2: page("b")})
        path, offset = place_of(node.directory, read_version(node.directory).root.pages.top)
        with path.open("r+b") as file:
            file.seek(offset)
            file.write(bytes(16))  # as if page 1 did not exist
        with pytest.raises(PagesDamaged, match="the map of pages has the wrong checksum"):
            node.take_snapshot()


def test_rule_27_damaged_header_of_a_reference_is_not_used() -> None:
    """A node reads the header without the end of the file, which has the checksum of the repository."""
    with single_app(refers=True) as node:
        node.commit_in_turn("a")
        stored = bytearray(b"".join(node.app.repository.open(node.take_snapshot())))
        stored[stored.index(token("a"), HEADER_AT)] ^= 1
        with pytest.raises(StorageCorrupt, match="list of data files has the wrong checksum"):
            split_reference([bytes(stored)])


def test_rule_27_staged_page_stays_unreadable_if_it_is_committed_after_damage() -> None:
    with single_app() as node:
        node.commit_in_turn("a")
        node.write(Kind.ACQUIRE, "b")
        node.write(Kind.STAGE, "b", encode_whole(1, page("b")))
        flip_bit(*place_of(node.directory, node.app._files.get(NAME).version().staged.entry(1)))
        assert node.commit("b", 1, "a", b"", staged=1)
        with pytest.raises(PagesDamaged):
            read_version(node.directory).page(1)
        node.restart()
        assert node.pages == {1: page("b")}


def test_rule_27_hash_of_the_whole_state_reads_the_pages_from_the_disk() -> None:
    with single_app() as node:
        node.commit_in_turn("a")
        before = node.hash(full=True)
        assert before == node.hash(full=False)
        damage_page(node.directory)
        with pytest.raises(PagesDamaged):
            node.hash(full=True)
        node.restart()
        assert node.hash(full=True) == before


def test_rule_27_background_verification_finds_a_cold_damaged_page() -> None:
    with single_app() as node, patch("geraft.pages.upkeep.PASS_TURNS_MIN", 1):
        node.commit_pages({1: page("a")}, name="another")
        node.commit_pages({1: page("a"), 300: page("b")})
        path = damage_page(node.directory, 300)
        for verify in [node.maintain_files().verify for _ in range(3)]:  # one turn for each leaf
            assert verify is not None
            verify()
        assert markers(node.directory) == {Path(f"{path}-damaged")}


# 29: the leader foresees the result only of commits that are sure to be accepted


def test_rule_29_commit_is_not_foreseen_if_its_staged_pages_may_expire_first() -> None:
    with single_app() as node:
        node.commit_in_turn("a")
        node.write(Kind.ACQUIRE, "s")
        node.write(Kind.STAGE, "s", encode_whole(1, page("s")))
        command = encode_request(Kind.COMMIT, NAME, token("s"), COMMIT_HEAD.pack(1, token("a"), 2, 1))
        assert not node.app.state_of(NAME).is_sure_to_accept(decode_commit(command))
        node.pass_time(LEASE_SECONDS)
        assert not node.commit("s", 1, "a", b"", staged=1)


def test_rule_29_commit_is_not_foreseen_for_a_database_that_does_not_exist() -> None:
    with single_app() as node:
        deltas = encode_whole(1, page("s"))
        command = encode_request(Kind.COMMIT, NAME, token("s"), COMMIT_HEAD.pack(0, token("\0"), 2, 0) + deltas)
        assert not node.app.state_of(NAME).is_sure_to_accept(decode_commit(command))
        assert not node.commit("s", 0, deltas=deltas)


# 34: a file is deleted only when neither the newest root nor a stored or pending snapshot needs it, and a snapshot
# syncs its files and their directory before it is stored


def replace_page_in_a_new_file(node: SingleApp, letter: str) -> None:
    """Leave the present data files of a database with one page to the snapshots."""
    with patch("geraft.pages.files.appender.FILE_BLOCKS_MIN", 1):
        for _ in range(2):  # the first commit completes the active file
            node.commit_pages({1: page(letter)})
        node.maintain_files()


def test_rule_34_file_of_the_newest_root_is_kept_and_an_unused_one_is_deleted() -> None:
    with single_app() as node:
        node.commit_in_turn("a")
        earlier = data_files(node.directory)
        replace_page_in_a_new_file(node, "b")
        assert (node.pages, data_files(node.directory) & earlier) == ({1: page("b")}, set())


def test_rule_34_file_with_only_staged_pages_is_kept() -> None:
    with single_app() as node, patch("geraft.pages.files.appender.FILE_BLOCKS_MIN", 1):
        node.commit_in_turn("a")
        node.write(Kind.ACQUIRE, "b")
        node.write(Kind.STAGE, "b", encode_whole(2, page("b")))
        node.maintain_files()
        assert node.commit("b", 1, "a", b"", staged=1)
        assert node.pages == {1: page("a"), 2: page("b")}


def test_rule_34_stored_reference_keeps_its_files_until_it_is_deleted() -> None:
    with single_app(refers=True) as node:
        node.commit_in_turn("a")
        index = node.take_snapshot()
        stream = node.stream(index)
        files = data_files(node.directory)
        replace_page_in_a_new_file(node, "b")
        assert node.stream(index) == stream
        node.app.delete_snapshot(index)
        node.maintain_files()
        assert data_files(node.directory) & files == set()


def test_rule_34_pending_reference_keeps_its_files() -> None:
    with single_app(refers=True) as node:
        node.commit_in_turn("a")
        store = node.app.copy_snapshot(2)
        replace_page_in_a_new_file(node, "b")
        store()
        node.restart(2, replays=False)
        node.app.install_snapshot(2)
        assert node.pages == {1: page("a")}


def test_rule_34_start_keeps_the_files_of_the_older_reference_and_of_the_newest_root() -> None:
    with single_app(refers=True) as node:
        node.commit_in_turn("a")
        node.take_snapshot()
        replace_page_in_a_new_file(node, "b")
        index = node.take_snapshot()
        replace_page_in_a_new_file(node, "c")
        files = data_files(node.directory)
        node.restart(index)
        assert (data_files(node.directory), node.pages) == (files, {1: page("c")})


def test_rule_34_unreadable_snapshot_keeps_all_files() -> None:
    """The error may pass, and the node may then need that snapshot."""
    with single_app(refers=True) as node:
        node.commit_in_turn("a")
        older = node.take_snapshot()
        stream = node.stream(older)
        replace_page_in_a_new_file(node, "b")
        newer = node.take_snapshot()
        with failing("open", errno.EIO, lambda path, *_: Path(path) == snapshot_path(node.directory, older)):
            node.restart(newer)
        assert node.stream(older) == stream


def test_rule_34_install_replaces_the_root_file_whose_data_files_it_deletes() -> None:
    with single_app(refers=True) as node:
        node.commit_in_turn("a")
        index = node.take_snapshot()
        replace_page_in_a_new_file(node, "b")
        node.app.install_snapshot(index)
        assert node.pages == {1: page("a")}


def test_rule_34_stopped_node_deletes_no_file() -> None:
    """Its applier may still run when the next node has begun to write in the directory."""
    with single_app() as stopped:
        stopped.app.abandon_files()
        with closing(SingleApp(stopped.directory)) as node:
            node.commit_in_turn("a")
            stopped.maintain_files()
            assert node.pages == {1: page("a")}


def test_rule_34_reference_is_stored_after_its_files_and_their_directory_are_synced() -> None:
    with single_app(refers=True) as node:
        node.commit_pages({1: page("a")}, name="another")
        for letter in "ab":  # the second commit appends to a file that the first snapshot has synced
            node.commit_pages({1: page(letter)})
            changed = {place_of(node.directory, read_version(node.directory).pages.entry(1))[0]}
            unsynced = {node.directory / "databases", *(data_files(node.directory) if letter == "a" else changed)}
            assert not unsynced_at_snapshot(node, unsynced)


def unsynced_at_snapshot(node: SingleApp, paths: set[Path]) -> set[Path]:
    """Take a snapshot. Return those of the paths that were not synced before the snapshot's file had its name."""
    unsynced = set(paths)

    def sync(descriptor: int) -> None:
        if not snapshot_path(node.directory, len(node.log)).exists():
            unsynced.difference_update([path for path in paths if is_open_as(descriptor, path)])
        sync_file(descriptor)

    with patch("geraft.files.sync_file", sync), patch("geraft.pages.snapshots.kept.sync_file", sync):
        node.take_snapshot()
    return unsynced


def test_rule_34_file_whose_sync_has_failed_gets_no_reference_at_the_next_attempt() -> None:
    """The system may drop the blocks, and report success for the next sync."""
    with single_app(refers=True) as node:
        node.commit_in_turn("a")
        with (
            patch("geraft.pages.snapshots.kept.sync_file", side_effect=OSError(errno.EIO, "Input/output error")),
            pytest.raises(PagesDamaged, match="could not be synced"),
        ):
            node.take_snapshot()
        with pytest.raises(PagesDamaged, match="a process has marked it"):
            node.take_snapshot()
        assert list(node.app.list_snapshots()) == []


def test_rule_34_restart_builds_on_no_block_whose_sync_has_failed() -> None:
    """The page cache still has such blocks, but the system may never write them."""
    with single_app(refers=True) as node:
        node.commit_in_turn("a")
        with (
            patch("geraft.pages.snapshots.kept.sync_file", side_effect=OSError(errno.EIO, "Input/output error")),
            pytest.raises(PagesDamaged, match="could not be synced"),
        ):
            node.take_snapshot()
        files = data_files(node.directory)
        node.restart()
        assert (node.pages, data_files(node.directory) & files) == ({1: page("a")}, set())


def test_rule_34_loss_of_unsynced_dead_blocks_prevents_no_reference() -> None:
    with single_app(refers=True) as node:
        node.commit_in_turn("a")
        node.write(Kind.ACQUIRE, "s")
        node.write(Kind.STAGE, "s", encode_whole(2, page("s")))
        node.write(Kind.RELEASE, "s")
        node.commit_pages({})  # its root has the new size of the file, and no new block
        os.truncate(data_files(node.directory).pop(), 2 * len(page("a")))
        node.restart()
        assert (node.is_reference(node.take_snapshot()), node.pages) == (True, {1: page("a")})


def test_rule_34_truncated_file_gets_no_reference() -> None:
    with single_app(refers=True) as node:
        node.commit_in_turn("a")
        store = node.app.copy_snapshot(2)
        node.app.kept_snapshots.measure_pages(
            node.app.kept_snapshots._pending[0]()
        )  # the map is in the cache from now on
        os.truncate(data_files(node.directory).pop(), 1)
        with pytest.raises(PagesDamaged, match="the file is truncated"):
            store()
        assert list(node.app.list_snapshots()) == []


@pytest.mark.parametrize(
    ("level", "voter_count", "refers"),
    [(5, 3, True), (4, 3, False), (5, 2, False)],
)
def test_rule_34_reference_needs_its_feature_level_and_three_voters(level: int, voter_count: int, refers: bool) -> None:
    """A state of level 4 has only full snapshots, and a small cluster needs its snapshots as a second copy."""
    with single_app() as node:
        node.level = level
        node.voter_count = voter_count
        node.restart()
        node.commit_in_turn("a")
        index = node.take_snapshot()
        node.app.save_snapshot([node.stream(index)], index + 1)
        assert [node.is_reference(index), node.is_reference(index + 1)] == [refers, refers]


def test_rule_34_repository_of_the_user_gets_no_reference() -> None:
    """It may be meant to outlive the node's directory."""
    with single_app(refers=True) as node:
        node.close()
        node.app = app = to_raft_app(ObjectApp(Structures), FileRepository(node.directory / "of the user"))
        app.keep_beside(str(node.directory / "snapshots"))
        app.allow_references(lambda: 3)
        app.install_snapshot(None)
        app.feature_level_raised(FEATURE_LEVEL)
        node.commit_in_turn("a")
        assert page("a") in b"".join(app.repository.open(node.take_snapshot()))


def test_rule_34_wrapped_app_makes_no_reference() -> None:
    """The wrapper may change the bytes of a snapshot, so their checksum does not follow from the map."""
    for is_wrapped in (False, True):
        with single_app() as node:
            node.app.feature_level_raised(FEATURE_LEVEL)
            view = Mock(raft=Mock(count_voters=lambda: 3, last_applied=0, last_index=0), wall_clock=float)
            extension = DatabasesExtension(node.app, object() if is_wrapped else node.app)
            extension._read_log = Mock(return_value=[])
            extension.on_start(view)
            node.commit_in_turn("a")
            assert node.is_reference(node.take_snapshot()) != is_wrapped


def test_rule_34_fetched_snapshot_becomes_a_reference_only_if_that_gives_the_same_stream() -> None:
    with single_app(refers=True) as node:
        node.commit_pages({1: page("a"), 2: page("b")})
        stream = node.stream(node.take_snapshot())
        records = [encode_pages({1: page("a")}), encode_pages({2: page("b")})]
        start = stream[: -RECORD.size - sum(map(len, records))]
        with pytest.raises(StorageCorrupt, match="not in the form that a node writes"):
            node.app.save_snapshot([start, *(RECORD.pack(Record.PAGES, len(one)) + one for one in records)], 3)
        assert list(node.app.list_snapshots()) == [2]


# 37: a query passes only the entries that can't change its answer


def test_rule_37_query_of_a_version_passes_all_entries_but_those_of_its_database() -> None:
    with single_app() as node:
        node.commit_in_turn("a")
        query = encode_request(Kind.QUERY, NAME)
        unrelated = PendingEntries([b"any command", encode_request(Kind.COMMIT, "other")], [], 9, 1)
        related = PendingEntries([encode_request(Kind.COMMIT, NAME)], [], 9, 1)
        assert node.app.read_past(query, unrelated) == node.app.process_read(query)
        assert node.app.read_past(query, related) is None
        assert node.app.read_past(encode_request(Kind.QUERY, NAME, token("b")), unrelated) is None

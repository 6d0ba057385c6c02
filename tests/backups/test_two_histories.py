"""A node is reset to an older copy of its directory, and uses a term twice. No command mixes the two histories."""

from __future__ import annotations

import re
import shlex
import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

import pytest
from followed_site import Site, run

import geraft
from geraft.admin.command import Failed
from geraft.backups.claim import head_in, history_in
from geraft.backups.joints import Stamp
from geraft.backups.location import BackupDirectory
from geraft.backups.saver import Saver
from geraft.backups.segments import encode_joint, encode_segment
from geraft.cli.history import moment_in_backup
from geraft.cli.log import open_log_store, read_batches
from geraft.cli.recover import ACCEPT
from geraft.core.entries import EntryBatch, EntryId, EntryTime
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.encoding import decode_snapshot, encode_batch
from geraft.runtime.loop.node_loop import TICK_RESOLUTION_SECONDS
from geraft.storage import SqliteStorage
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow  # real nodes

SHARED, JOINT, END = 20, 40, 60
"""Indexes with a full backup: one before the image, and two in each of the histories after it."""


class History(NamedTuple):
    """The stopped node of a history, with its entries and its full backups by index."""

    directory: Path
    entries: dict[int, EntryBatch]
    fulls: dict[int, list[bytes]]

    def stamp(self, index: int) -> Stamp:
        return Stamp.of_batch(self.entries[index])


def copy_node(source: Path, target: Path) -> Path:
    return Path(shutil.copytree(source, target, ignore=shutil.ignore_patterns("*.sock*")))


def live(directory: Path, address: str, *indexes: int) -> History:
    """Run the node, and make a full backup at each of the indexes."""
    fulls = {}
    with (
        geraft.open(directory, Structures, id="n1", members={"n1": address}) as store,
        geraft.Client(address) as client,
    ):
        while max(fulls, default=0) < max(indexes):
            store.list("orders").append(directory.name)
            if store.node.status().last_applied >= min(index for index in indexes if index not in fulls) - 1:
                full = client.backup()
                fulls[full.last_index] = list(full.pieces)
                time.sleep(TICK_RESOLUTION_SECONDS)  # otherwise the next entry may get the same time
    with open_log_store(directory) as (log, state):
        entries = {index: next(read_batches(log, index, index)) for index in range(1, state.last_entry.index + 1)}
    return History(directory, entries, fulls)


class Fork(NamedTuple):
    image: History
    abandoned: History
    present: History


@pytest.fixture(scope="module")
def fork(tmp_path_factory: pytest.TempPathFactory) -> Fork:
    def attempt() -> Fork | None:
        """Return None if an entry of the node itself has displaced a backup from its index."""
        top, (address,) = tmp_path_factory.mktemp("fork"), free_addresses(1)
        image = live(top / "image", address, SHARED)
        both = [live(copy_node(image.directory, top / name), address, JOINT, END) for name in ("abandoned", "present")]
        is_exact = SHARED in image.fulls and all({JOINT, END} <= set(one.fulls) for one in both)
        return Fork(image, *both) if is_exact else None

    made = wait_until("the backups have their indexes", attempt)
    assert made.abandoned.stamp(JOINT).entry == made.present.stamp(JOINT).entry, "the term is used twice"
    return made


class Bucket:
    """Writes the files that Savers of the histories would write. has_joints: False for releases up to 0.6.0."""

    def __init__(self, path: Path, fork: Fork, has_joints: bool) -> None:
        self.place = BackupDirectory(str(path))
        self._history = history_in(fork.image.fulls[SHARED])
        self._has_joints = has_joints
        self.add_full(fork.image, SHARED)

    def add_full(self, history: History, index: int) -> None:
        self.place.put(history.fulls[index], history.stamp(index).at, index)

    def add_run(self, history: History, after: int, *ends: int) -> None:
        run = after + 1
        for end in ends:
            batches = [encode_joint(history.stamp(after))] if self._has_joints else []
            batches += [encode_batch(history.entries[index]) for index in range(after + 1, end + 1)]
            data = encode_segment(batches, self._history, after + 1, "")
            self.place.put_segment(self._history, run, after + 1, end, history.stamp(end).at, data)
            after = end

    def choices(self) -> list[tuple[int, datetime]]:
        """Expect a refusal, and return the moments that its advice leads to."""
        with pytest.raises(Failed, match="holds two histories") as raised:
            reach(self.place.url)
        return [reach(source, datetime.fromisoformat(at)) for source, _, at in advice_in(raised.value)]


def advice_in(error: Exception) -> list[list[str]]:
    return [shlex.split(words) for words in re.findall("`(.*?)`", str(error))]


def reach(source: str, at: datetime | None = None, log: Path | None = None) -> tuple[int, datetime]:
    with moment_in_backup(source, at, None, log) as moment:
        return moment.last_entry.index, moment.at


def moment_of(history: History, index: int) -> tuple[int, datetime]:
    return index, history.stamp(index).at


@pytest.fixture(params=[True, False], ids=["with joints", "as of 0.6.0"])
def bucket(request: pytest.FixtureRequest, tmp_path: Path, fork: Fork) -> Bucket:
    return Bucket(tmp_path / "the bucket", fork, request.param)


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


LAYOUTS = {
    "within a segment": [(SHARED, END)],
    "between segments": [(SHARED, JOINT, END)],
    "between runs": [(SHARED, JOINT), (JOINT, END)],
    "within overlapping runs": [(SHARED, JOINT + 2), (JOINT - 2, JOINT, END)],
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_rule_30_full_backup_is_joined_only_to_its_own_segments(bucket: Bucket, fork: Fork, layout: str) -> None:
    for indexes in LAYOUTS[layout]:
        bucket.add_run(fork.abandoned, *indexes)
    assert reach(bucket.place.url) == moment_of(fork.abandoned, END)
    bucket.add_full(fork.abandoned, JOINT)
    assert reach(bucket.place.url) == moment_of(fork.abandoned, END)
    bucket.add_full(fork.present, JOINT)
    assert bucket.choices() == [moment_of(fork.present, JOINT), moment_of(fork.abandoned, END)]


def test_rule_30_run_after_a_gap_is_joined_only_to_its_own_full_backup(bucket: Bucket, fork: Fork) -> None:
    bucket.add_full(fork.abandoned, JOINT)
    bucket.add_run(fork.abandoned, JOINT, END)
    bucket.add_full(fork.present, JOINT)
    assert bucket.choices() == [moment_of(fork.present, JOINT), moment_of(fork.abandoned, END)]


def test_rule_30_advice_names_the_full_backup_if_the_time_would_select_another(bucket: Bucket, fork: Fork) -> None:
    bucket.add_full(fork.abandoned, JOINT)
    bucket.add_run(fork.present, SHARED, END)
    assert bucket.choices() == [moment_of(fork.abandoned, JOINT), moment_of(fork.present, END)]


@pytest.mark.parametrize("indexes", [(JOINT - 2, END), (JOINT - 2, JOINT, END), (SHARED, JOINT, END)])
def test_rule_30_segments_of_two_histories_are_not_joined(bucket: Bucket, fork: Fork, indexes: tuple[int, ...]) -> None:
    bucket.add_run(fork.abandoned, SHARED, JOINT)
    bucket.add_run(fork.present, *indexes)
    assert bucket.choices() == [moment_of(fork.abandoned, JOINT)]


def test_rule_30_joint_separates_segments_that_merely_touch(tmp_path: Path, fork: Fork) -> None:
    bucket = Bucket(tmp_path, fork, has_joints=True)
    bucket.add_run(fork.abandoned, SHARED, JOINT)
    bucket.add_run(fork.present, JOINT, END)
    assert bucket.choices() == [moment_of(fork.abandoned, JOINT)]


def test_rule_30_log_of_another_history_is_not_applied(tmp_path: Path, fork: Fork) -> None:
    (file := tmp_path / "full").write_bytes(b"".join(fork.present.fulls[JOINT]))
    assert reach(str(file), log=fork.present.directory) == moment_of(fork.present, max(fork.present.entries))
    with pytest.raises(Failed, match=f"differ in entry {JOINT}"):
        reach(str(file), log=fork.abandoned.directory)


def cut_log(history: History, target: Path, last_index: int, base_index: int = 0) -> Path:
    """Return a copy of the node whose log ends at last_index, and begins after base_index."""
    with open_log_store(copy_node(history.directory, target)) as (_, state):
        assert state.identity is not None
    (target / "log.db").unlink()
    with closing(SqliteStorage(target / "log.db")) as log:
        log.open()
        log.initialise(state.identity, [])
        if head := head_in(history.fulls.get(base_index, [])):
            log.reset(replace(decode_snapshot(head.snapshot), sessions=head.sessions))
        log.write(state.ballot, [history.entries[index] for index in range(base_index + 1, last_index + 1)])
    return target


@pytest.mark.parametrize("layout", ["within a segment", "between runs"])
def test_rule_30_log_that_contradicts_the_segments_is_refused(
    bucket: Bucket, fork: Fork, layout: str, tmp_path: Path
) -> None:
    for indexes in LAYOUTS[layout]:
        bucket.add_run(fork.abandoned, *indexes)
    named = f"{bucket.place.url}/{bucket.place.names(datetime.now(UTC))[0]}"
    for last, base in (JOINT - 1, 0), (JOINT, 0), (JOINT + 1, 0), (END, 0), (JOINT, JOINT), (END, JOINT), (END, END):
        other = cut_log(fork.present, tmp_path / f"other {base} to {last}", last, base)
        same = cut_log(fork.abandoned, tmp_path / f"same {base} to {last}", last, base)
        for source in bucket.place.url, named:
            with pytest.raises(Failed, match="the segments of the backup differ"):
                reach(source, log=other)
            assert reach(source, log=same) == moment_of(fork.abandoned, END)


@pytest.mark.parametrize("is_damaged", [False, True])
def test_rule_30_only_a_log_of_their_history_continues_the_segments(
    bucket: Bucket, fork: Fork, is_damaged: bool
) -> None:
    bucket.add_run(fork.abandoned, SHARED, JOINT - 2, JOINT)
    if is_damaged:
        max(Path(bucket.place.url).rglob("*.segment")).write_bytes(b"damaged")
    assert reach(bucket.place.url, log=fork.abandoned.directory)[0] == max(fork.abandoned.entries)
    with pytest.raises(Failed, match="the segments of the backup differ"):
        reach(bucket.place.url, log=fork.present.directory)


def test_rule_30_log_that_begins_after_the_segments_must_be_able_to_follow_them(
    bucket: Bucket, fork: Fork, tmp_path: Path
) -> None:
    bucket.add_run(fork.abandoned, SHARED, JOINT - 2)
    log = cut_log(fork.abandoned, tmp_path / "n1", END, JOINT)
    assert reach(bucket.place.url, log=log) == moment_of(fork.abandoned, END)
    entries = dict(fork.abandoned.entries)
    entries[JOINT - 1] = replace(entries[JOINT - 1], term=entries[END].term + 1, encoded=None)
    bucket.add_run(fork.abandoned._replace(entries=entries), JOINT - 2, JOINT - 1)
    with pytest.raises(Failed, match="the segments of the backup differ"):
        reach(bucket.place.url, log=log)


def test_rule_30_log_bridges_a_hole_but_does_not_hide_one(bucket: Bucket, fork: Fork, tmp_path: Path) -> None:
    bucket.add_run(fork.abandoned, JOINT, END)
    assert reach(bucket.place.url, log=cut_log(fork.abandoned, tmp_path / "a", JOINT)) == moment_of(fork.abandoned, END)
    short = cut_log(fork.abandoned, tmp_path / "b", JOINT - 2)
    with pytest.raises(Failed, match=f"entries {JOINT - 1} to {JOINT} are missing"):
        reach(bucket.place.url, log=short)
    assert reach(bucket.place.url, fork.abandoned.stamp(JOINT - 2).at, short) == moment_of(fork.abandoned, JOINT - 2)


def test_rule_30_contradiction_after_the_wanted_moment_drops_no_saved_write(bucket: Bucket, fork: Fork) -> None:
    """All entries of `abandoned` are older than the first own entry of `present`."""
    bucket.add_run(fork.abandoned, SHARED, END)
    for index in SHARED, JOINT:
        at = fork.abandoned.stamp(index).at
        assert reach(bucket.place.url, at, fork.present.directory) == moment_of(fork.abandoned, index)
    with pytest.raises(Failed, match="the segments of the backup differ"):
        reach(bucket.place.url, fork.present.stamp(JOINT).at, fork.present.directory)


def test_rule_30_export_refuses_a_snapshot_that_the_log_has_not_recorded(tmp_path: Path, fork: Fork) -> None:
    mixed = copy_node(fork.present.directory, tmp_path / "mixed")
    (other,) = (fork.abandoned.directory / "snapshots").glob(f"snapshot-*0{END}")
    shutil.copy(other, mixed / "snapshots")
    with pytest.raises(Failed, match="does not belong to the log beside it"):
        run("db", "export", tmp_path / "then.db", "--data-dir", mixed, "--at", fork.present.stamp(END).at)


@pytest.mark.parametrize(("level", "wall_seconds", "matches"), [(2, 90, True), (1, 110, True), (2, 110, False)])
def test_rule_30_time_that_stood_still_after_an_early_recovery_is_no_contradiction(
    level: int, wall_seconds: int, matches: bool
) -> None:
    applied = pb.AppliedTime(elapsed_us=900, wall_us=wall_seconds * 10**6, generation=100)
    head = pb.BackupHead(
        snapshot=pb.Snapshot(last_entry=pb.EntryId(term=3, index=9), time=applied),
        sessions=pb.SessionTable(time=applied, feature_level=level).SerializeToString(),
    )
    assert Stamp.of_backup(head).matches(Stamp(EntryId(3, 9), EntryTime(5, 110 * 10**6))) == matches


# With a Saver


def make_image(directory: Path) -> str:
    """Save the number 0, copy the node to `image`, and return the node's address."""
    with ExitStack() as stack:
        site = Site(directory, stack)
        site.follow()
        site.add_saved(0)
    copy_node(directory / "n1", directory / "image")
    return site.address


def write_until(site: Site, index: int) -> None:
    while site.store.node.status().last_applied < index:
        site.store.open_doors()


def last_saved(site: Site) -> int:
    return max(int(path.stem.rpartition("-")[2]) for path in site.bucket.rglob("*.segment"))


def test_rule_30_restore_and_export_name_both_states_after_a_reset(tmp_path: Path) -> None:
    address = make_image(tmp_path)
    with ExitStack() as stack:
        site = Site(tmp_path, stack, address=address)
        write_until(site, last_saved(site) + 100)
        site.follow()
        site.add_saved(1)
    with ExitStack() as stack:
        site = Site(tmp_path, stack, "image", address)
        site.add(2)
        run("backup", f"file://{site.bucket}", "--seeds", address)
    with pytest.raises(Failed, match="holds two histories") as raised:
        site.export(datetime.now(UTC))
    assert [site.export(None, "--backup", *words) for words in advice_in(raised.value)] == [[0, 2], [0, 1]]

    node = "--id", "n1", "--bootstrap", f"n1={address}", "--app", "followed_site:Shop", "--data-dir"
    with pytest.raises(Failed, match="holds two histories") as raised:
        run("restore", site.bucket, *node, tmp_path / "refused")
    assert not (tmp_path / "refused").exists()
    for number, words in zip((2, 1), advice_in(raised.value), strict=True):
        run("restore", *words, *node, tmp_path / f"restored{number}")
        with ExitStack() as stack:
            restored = Site(tmp_path, stack, f"restored{number}", address)
            assert restored.connection.execute("SELECT number FROM numbers").fetchall() == [(0,), (number,)]

    with ExitStack() as stack:  # The first directory returns, and its Saver makes the URL usable again.
        site = Site(tmp_path, stack, address=address)
        site.follow()
        wait_until("there is a new full backup", lambda: len(list(site.bucket.glob("*.geraft"))) == 3)
        site.add_saved(3)
        assert site.export(None) == [0, 1, 3]


def test_rule_30_restore_continues_a_lagging_log_with_the_segments(tmp_path: Path, stack: ExitStack) -> None:
    address = make_image(tmp_path)
    with ExitStack() as earlier:
        site = Site(tmp_path, earlier, address=address)
        site.follow()
        site.add_saved(1)
    node = "--id", "n1", "--bootstrap", f"n1={address}", "--app", "followed_site:Shop", "--data-dir", tmp_path / "new"
    run("restore", site.bucket, "--log", tmp_path / "image", *node)
    restored = Site(tmp_path, stack, "new", address)
    assert restored.connection.execute("SELECT number FROM numbers").fetchall() == [(0,), (1,)]


def test_rule_30_running_saver_notices_a_reset_that_causes_no_error(tmp_path: Path, stack: ExitStack) -> None:
    address = make_image(tmp_path)
    with ExitStack() as earlier:
        site = Site(tmp_path, earlier, address=address)
        site.follow()
        site.add_saved(1)
    place = BackupDirectory(str(site.bucket))
    index = last_saved(site)
    with open_log_store(tmp_path / "n1") as (log, _):
        saved = Stamp.find(index, read_batches(log, index, index))
    assert saved is not None
    site = Site(tmp_path, stack, "image", address)
    write_until(site, index + 5)
    saver = Saver(stack.enter_context(geraft.Client(address)), geraft.ContinuousBackup(place.url), print, print)
    assert saver._gather(saved) is None


def test_rule_30_saver_does_not_continue_a_log_that_was_cut_exactly_at_the_joint(
    tmp_path: Path, fork: Fork, stack: ExitStack
) -> None:
    bucket = Bucket(tmp_path / "bucket", fork, has_joints=True)
    bucket.add_run(fork.abandoned, SHARED, JOINT)
    with open_log_store(copy_node(fork.present.directory, tmp_path / "n1")) as (log, state):
        address = state.configurations[-1][1].members["n1"].address
        log.compact(JOINT, 2**30)
    store = stack.enter_context(geraft.open(tmp_path / "n1", Structures, id="n1", members={"n1": address}))
    assert store.node.status().log_base_index == JOINT
    warnings: list[str] = []
    client = stack.enter_context(geraft.Client(address))
    saver = Saver(client, geraft.ContinuousBackup(bucket.place.url), print, warnings.append)
    saver.finish()
    saver.run()
    assert "starts from a new full backup" in warnings[0]
    assert reach(bucket.place.url)[0] > END


def test_rule_30_backup_of_a_recovered_cluster_is_not_refused(tmp_path: Path, stack: ExitStack) -> None:
    address = make_image(tmp_path)
    run("recover", "--data-dir", tmp_path / "n1", ACCEPT)
    shutil.rmtree(tmp_path / "bucket")
    site = Site(tmp_path, stack, address=address)
    site.follow()
    site.wait_until_saved()
    assert site.export(site.add_saved(1)) == [0, 1] and site.warnings == []

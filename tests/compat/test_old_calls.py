"""The data that an earlier release has stored for a user's class opens whole, or nothing is changed.

These tests run the release itself. test_stores.py has the stored samples.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from released import Export, environment_of, run

import geraft
from geraft import SqliteStorage
from geraft.testing.cluster import free_addresses
from geraft.testing.fork_server import run_script

pytestmark = pytest.mark.slow

ACCEPT = "GERAFT_ACCEPT_EDITS"
ORDER = """
import sys, geraft
from shop import Shop
directory, address, *steps = sys.argv[1:]
options = dict(config=geraft.Config(feature_level_max=7)) if steps == ["hold"] else {}
with geraft.open(directory + "/n1", Shop, id="n1", members=dict(n1=address), timeout_seconds=60, **options) as opened:
    shop = opened.with_options(timeout_seconds=60)
    for step in steps:
        if step == "snapshot":
            opened.node.take_snapshot()
        elif step == "built-in":
            shop.dict("prices")["tea"] = 1
        elif step == "join":
            with geraft.open(directory + "/n2", Shop, id="n2", join=[address], listen=steps[-1]) as joined:
                joined.wait_until_applied(opened.node.read_index(), 60)
                print(joined.with_options(consistency="stale").content())
            break
        elif step == "crash":
            print(shop.content(), flush=True)
            import os
            os._exit(0)
        elif step != "hold":
            shop.order(step)
    else:
        print(shop.content())
"""
SHOP = """
import json, geraft
from geraft.structures import Structures

{variables}

class Shop({base}):
    {class_attributes}

    def __init__(self):
        super().__init__()
        {attributes}

    @geraft.command
    def order(self, item):
        {items}.append(item)

    @geraft.query
    def content(self):
        return " ".join({items})
{methods}
"""
SNAPSHOT = """
    def snapshot(self):
        return json.dumps(self.ITEMS).encode()
"""
RESTORE = """
    def restore(self, snapshot):
        self.ITEMS = json.loads(snapshot)
"""
GLOBAL = {"variables": "ITEMS = []", "attributes": "", "items": "ITEMS"}
OF_CLASS = {"class_attributes": "ITEMS = []", "attributes": ""}


class Site:
    """One node, which each start may run with another release and another version of the class Shop."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.address, self.second_address = free_addresses(2)
        self.edit()

    def edit(self, **parts: str) -> None:
        """Write the class. Without arguments, it keeps its items in an attribute."""
        plain = {"base": "geraft.ReplicatedObject", "attributes": "self.ITEMS = []", "items": "self.ITEMS"}
        empty = dict.fromkeys(["variables", "class_attributes", "methods"], "")
        (self.directory / "shop.py").write_text(SHOP.format(**empty | plain | parts))
        shutil.rmtree(self.directory / "__pycache__", ignore_errors=True)

    def run_release(self, source: Path, *steps: str) -> str:
        program = f"import sys; sys.path.append(sys.argv[1])\n{ORDER}"
        return run(source, "-c", program, self.directory, self.address, *steps).decode().strip()

    def _start(self, *steps: str) -> subprocess.CompletedProcess[str]:
        arguments = [str(self.directory), self.address, *steps]
        return run_script(ORDER, arguments, python_path=[self.directory], timeout_seconds=240)

    def run(self, *steps: str) -> str:
        done = self._start(*steps)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def refusal(self) -> str:
        """Return the error of a start, which must leave the log and the snapshots as they were."""
        before = self._stored()
        done = self._start("never")
        assert done.returncode == 1 and self._stored() == before
        return done.stderr

    def _stored(self) -> object:
        with closing(SqliteStorage(str(self.directory / "n1" / "log.db"))) as storage:
            state = storage.open()
            batches = storage.read(state.first_index, state.last_entry.index, 2**30)
        files = {path.name: path.read_bytes() for path in (self.directory / "n1" / "snapshots").glob("*")}
        return state, batches, files


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Site:
    monkeypatch.delenv(ACCEPT, raising=False)
    return Site(tmp_path)


@pytest.fixture
def release_080(export: Export) -> Path:
    return export("cc549f3", "geraft")


def test_rule_20_global_variable_survives_the_upgrade_after_a_clean_stop(site: Site, release_080: Path) -> None:
    """For such a class, 0.8.0 makes no snapshot at its stop."""
    site.edit(**GLOBAL)
    assert site.run_release(release_080, "tea") == "tea"
    refusal = site.refusal()
    assert "ClassEdited: " in refusal and "`geraft snapshot`" in refusal and f"{ACCEPT}=Shop" in refusal
    assert site.run_release(release_080, "rice", "snapshot") == "tea rice"
    assert "set self.ITEMS in __init__" in site.refusal()
    site.edit()
    assert [site.run("salt"), site.run()] == ["tea rice salt"] * 2


@pytest.mark.extended
@pytest.mark.parametrize(
    ("commit", "base", "parts"),
    [
        ("d450a23", "Structures", OF_CLASS),
        ("a900b93", "geraft.ReplicatedObject", GLOBAL),
        ("cc549f3", "Structures", GLOBAL),
        ("cc549f3", "geraft.ReplicatedObject", OF_CLASS),
    ],
)
def test_variable_in_a_snapshot_becomes_an_attribute(
    site: Site, export: Export, commit: str, base: str, parts: dict[str, str]
) -> None:
    site.edit(base=base, **parts)
    site.run_release(export(commit, "geraft"), "tea", "snapshot")
    assert "set self.ITEMS in __init__" in site.refusal()
    site.edit(base=base)
    assert [site.run("rice", "crash"), site.run()] == ["tea rice"] * 2


@pytest.mark.extended
def test_class_drops_a_stored_variable_by_its_keyword(site: Site, release_080: Path) -> None:
    site.edit(**GLOBAL)
    site.run_release(release_080, "tea", "snapshot")
    site.edit(base="geraft.ReplicatedObject, replicated_variables=[]", **GLOBAL)
    assert site.run() == ""


@pytest.mark.parametrize("base", ["geraft.ReplicatedObject", pytest.param("Structures", marks=pytest.mark.extended)])
def test_accepted_calls_run_once_and_reach_a_new_member(
    site: Site, release_080: Path, base: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The later starts have an edited command, and lack the variable."""
    site.edit(base=base)
    site.run_release(release_080, "tea", "rice", "crash")
    monkeypatch.setenv(ACCEPT, "Other")
    assert "ClassEdited: " in site.refusal()
    monkeypatch.setenv(ACCEPT, "Other, Shop")
    assert site.run("salt") == "tea rice salt"
    monkeypatch.delenv(ACCEPT)
    path = site.directory / "shop.py"
    path.write_text(path.read_text().replace(".append(item)", ".append(item.upper())"))
    assert site.run("oil", "join", site.second_address) == "tea rice salt OIL"


def test_accepted_calls_are_in_a_snapshot_after_a_stop_below_level_8(
    site: Site, release_080: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.run_release(release_080, "tea", "crash")
    monkeypatch.setenv(ACCEPT, "Shop")
    assert site.run("hold") == "tea"
    monkeypatch.delenv(ACCEPT)
    assert site.run("rice") == "tea rice"


@pytest.mark.parametrize("commit", [pytest.param("f8d2845", marks=pytest.mark.extended), "cc549f3"])
def test_snapshot_in_an_own_format_opens_and_the_class_can_leave_that_format(
    site: Site, export: Export, commit: str
) -> None:
    site.edit(methods=SNAPSHOT + RESTORE)
    site.run_release(export(commit, "geraft"), "tea", "snapshot")
    site.edit()
    assert "ClassEdited: " in site.refusal(), "without the snapshot, the node would have to run the old call"
    site.edit(methods=SNAPSHOT + RESTORE)
    assert site.run("rice") == "tea rice"
    site.edit(methods=RESTORE)
    assert site.run("salt") == "tea rice salt"
    site.edit()
    assert site.run("oil", "snapshot") == "tea rice salt oil"


@pytest.mark.parametrize("base", ["geraft.ReplicatedObject", pytest.param("Structures", marks=pytest.mark.extended)])
def test_attribute_that_an_old_snapshot_lacks_is_added_only_after_the_upgrade(
    site: Site, release_080: Path, base: str
) -> None:
    site.edit(base=base)
    site.run_release(release_080, "tea", "snapshot")
    site.edit(base=base, attributes="self.renamed = []", items="self.renamed")
    assert "lacks self.renamed" in site.refusal()
    site.edit(base=base)
    assert site.run("rice", "snapshot") == "tea rice"
    site.edit(base=base, attributes="self.ITEMS, self.added = [], []")
    assert site.run("salt") == "tea rice salt"


def test_class_without_commands_needs_a_snapshot_with_its_attributes_too(site: Site, release_080: Path) -> None:
    def write_class(attributes: str) -> None:
        site.edit(base="Structures", attributes=attributes, items="getattr(self, 'ITEMS', ['none'])")
        path = site.directory / "shop.py"
        path.write_text(path.read_text().replace("@geraft.command", ""))

    write_class("")
    assert site.run_release(release_080, "built-in", "snapshot") == "none"
    write_class("self.ITEMS = ['tea']")
    assert "Otherwise run `geraft snapshot`" in site.refusal()
    site.run_release(release_080, "built-in", "snapshot")
    assert site.run() == "tea"


STOCK = """
import sys, geraft
from pathlib import Path
from geraft.structures import Structures
from geraft.testing.cluster import wait_until
directory, address, step = sys.argv[1:]

class Shop(Structures, name="Structures"):
    def __init__(self):
        super().__init__()
        self.dict("stock")["tea"] = 100

kind = Shop if step == "subclass" else Structures
with geraft.open(directory + "/n1", kind, id="n1", members=dict(n1=address), timeout_seconds=60) as opened:
    if step == "old snapshot":
        opened.node.take_snapshot()
    print(opened.with_options(timeout_seconds=60).dict("stock").incr("tea"))
    old_end = Path(directory, "old end")
    if step == "upgrade":
        wait_until("a snapshot", lambda: opened.node.status().snapshot_index > int(old_end.read_text()))
    old_end.write_text(str(opened.node.read_index()))
"""


@pytest.mark.parametrize("old_step", ["old", "old snapshot"])
def test_class_that_is_added_after_the_upgrade_leaves_the_old_data_unchanged(
    site: Site, release_080: Path, old_step: str
) -> None:
    arguments = [str(site.directory), site.address]
    assert run(release_080, "-c", STOCK, *arguments, old_step).strip() == b"1"
    assert "ClassEdited: " in run_script(STOCK, [*arguments, "subclass"], python_path=[], timeout_seconds=240).stderr
    for step, count in (("upgrade", "2"), ("subclass", "3")):
        done = run_script(STOCK, [*arguments, step], python_path=[], timeout_seconds=240)
        assert done.stdout.strip() == count, done.stderr


JOBS = """
import dataclasses, sys, geraft
from geraft.structures import Structures
from geraft.testing.cluster import wait_until
directory, address, *steps = sys.argv[1:]
added = [("note", str, "")] if "edited" in steps else []
Job = geraft.register_type(dataclasses.make_dataclass("Job", [("id", int), *added], frozen=True))
with geraft.open(directory + "/n1", Structures, id="n1", members=dict(n1=address), timeout_seconds=60) as opened:
    store = opened.with_options(timeout_seconds=60)
    if "pop" in steps:
        store.sorted_set("jobs").update({Job(5): 1, Job(200): 1})
        store.sorted_set("jobs").pop_first()
    if "late write" in steps:
        Later = dataclasses.make_dataclass("Job", ["id", "note"], frozen=True)
        store.dict("later")["job"] = geraft.register_type(Later)(9, "")
        sys.exit()
    if "wait" in steps:
        wait_until("it needs the field", lambda: "Job.note" in opened.node.status().apply_error)
        sys.exit()
    print(*(job.id for job in store.sorted_set("jobs")))
    if "join" in steps:
        with geraft.open(directory + "/n2", Structures, id="n2", join=[address], listen=steps[-1]) as joined:
            joined.wait_until_applied(opened.node.read_index(), 60)
            print(*(job.id for job in joined.with_options(consistency="stale").sorted_set("jobs")))
"""


@pytest.mark.parametrize("has_late_write", [False, True])
def test_rule_52_old_pop_runs_once_with_the_earlier_fields(
    site: Site, release_080: Path, has_late_write: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Job(200) is popped. With the added field, the encoding of Job(5) would come first."""

    def start(*steps: str) -> subprocess.CompletedProcess[str]:
        return run_script(JOBS, [str(site.directory), site.address, *steps], python_path=[], timeout_seconds=240)

    run(release_080, "-c", JOBS, site.directory, site.address, "pop", "late write" if has_late_write else "")
    refused = start("edited")
    assert not refused.stdout and f"{ACCEPT}=Structures" in refused.stderr
    monkeypatch.setenv(ACCEPT, "Structures")
    assert start("wait" if has_late_write else "").returncode == 0
    monkeypatch.delenv(ACCEPT)
    assert start("edited", "join", site.second_address).stdout.split() == ["5", "5"]


# Restores and replays


def command(site: Site, *arguments: str | Path, accepts: bool = False) -> subprocess.CompletedProcess[str]:
    environment = environment_of(Path(geraft.__file__).parent.parent) | ({ACCEPT: "Shop"} if accepts else {})
    environment["PYTHONPATH"] += os.pathsep + str(site.directory)
    line = [sys.executable, "-m", "geraft", *map(str, arguments)]
    return subprocess.run(line, env=environment, capture_output=True, text=True, timeout=240, check=False)


BACK_UP = """
import sys, time, geraft
sys.path.insert(0, sys.argv[1])
from shop import Shop
from pathlib import Path
directory, address, *items = sys.argv[1:]
bucket = Path(directory, "bucket")

def wait_until(is_saved):
    while not is_saved():
        time.sleep(0.05)  # no signal reports a saved file, and the caller limits the time of this script

options = dict(id="n1", members=dict(n1=address), backup=geraft.ContinuousBackup(str(bucket)), timeout_seconds=60)
with geraft.open(directory + "/n1", Shop, **options) as shop:
    wait_until(lambda: list(bucket.glob("*.geraft")) and shop.node.status().feeds)
    for item in items:
        shop.with_options(timeout_seconds=60).order(item)
    index = shop.node.read_index()
    wait_until(lambda: any(feed.index >= index for feed in shop.node.status().feeds))
"""
"""Leaves a continuous backup whose calls are only in its segments."""


def restore(site: Site, *, accepts: bool = False) -> subprocess.CompletedProcess[str]:
    options = ["--id", "n1", "--data-dir", site.directory / "n1", "--bootstrap", f"n1={site.address}"]
    return command(site, "restore", site.directory / "bucket", *options, "--app", "shop:Shop", accepts=accepts)


def assert_is_refused(done: subprocess.CompletedProcess[str]) -> None:
    assert done.returncode == 1 and f"set {ACCEPT}=Shop" in done.stderr and "ClassEdited(" not in done.stderr


def test_restore_of_old_calls_is_refused_until_they_are_accepted(site: Site, release_080: Path) -> None:
    run(release_080, "-c", BACK_UP, site.directory, site.address, "tea", "rice")
    shutil.rmtree(site.directory / "n1")
    assert_is_refused(restore(site))
    assert not list((site.directory / "n1").rglob("*"))
    done = restore(site, accepts=True)
    assert done.returncode == 0, done.stderr
    assert site.run("salt") == "tea rice salt"


@pytest.mark.extended
def test_verification_and_replay_of_old_calls_are_refused_until_they_are_accepted(
    site: Site, release_080: Path
) -> None:
    run(release_080, "-c", BACK_UP, site.directory, site.address, "tea", "rice")
    verify = ["verify-backup", site.directory / "bucket", "--app", "shop:Shop", "--seeds", site.address]
    site.directory.joinpath("n1").rename(site.directory / "backed up")
    site.run_release(release_080, "tea", "rice", "crash")
    replay = ["replay", site.directory / "n1", "shop:Shop", "--snapshot-to", site.directory / "state"]
    for arguments in (verify, replay):
        assert_is_refused(command(site, *arguments))
        done = command(site, *arguments, accepts=True)
        assert done.returncode == 0, done.stderr
    assert b"\xa3tea\xa4rice" in (site.directory / "state").read_bytes()


@pytest.mark.parametrize("base", ["geraft.ReplicatedObject", pytest.param("Structures", marks=pytest.mark.extended)])
def test_restore_of_outcomes_needs_only_an_empty_class(site: Site, base: str) -> None:
    site.edit(base=base)
    arguments = [str(site.directory), site.address, "tea", "rice"]
    done = run_script(BACK_UP, arguments, python_path=[], timeout_seconds=240)
    assert done.returncode == 0, done.stderr
    shutil.rmtree(site.directory / "n1")
    (site.directory / "shop.py").write_text(f"{SHOP.partition('{')[0]}class Shop({base}): pass")
    done = restore(site)
    assert done.returncode == 0, done.stderr
    site.edit(base=base)
    assert site.run("salt") == "tea rice salt"

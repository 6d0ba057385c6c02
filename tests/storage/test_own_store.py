"""What geraft.storage offers to a store of your own, and the example on LMDB that uses it."""

from __future__ import annotations

import inspect
import os
import re
import runpy
import signal
from contextlib import closing
from pathlib import Path

import pytest

from geraft import storage
from geraft.testing.power_loss import NotRecorded, assert_survives_power_loss
from geraft.testing.storage_suite import IDENTITY, StorageSuite, commands, snapshot_of
from geraft.testing.storage_values import sample_batches, sample_configuration, whole

ROOT = Path(__file__).resolve().parents[2]
EXAMPLE = ROOT / "examples" / "lmdb_store" / "lmdb_storage.py"
LmdbStorage = runpy.run_path(str(EXAMPLE))["LmdbStorage"]

SNAPSHOT = snapshot_of(1, 5, sample_configuration(1), b"sessions")
STATE = storage.after_write(
    storage.after_reset(storage.EMPTY_STATE, SNAPSHOT), IDENTITY, storage.Ballot(2, "n2", 0.1), sample_batches(2, 6)
)
SAMPLES = {
    "batch": sample_batches(1, 1),
    "state": [storage.EMPTY_STATE, STATE],
    "snapshot": [SNAPSHOT],
    "configuration": [sample_configuration(1)],
}


@pytest.mark.parametrize("name", SAMPLES)
def test_codec_keeps_every_field(name: str) -> None:
    decode = getattr(storage, f"decode_{name}")
    for value in SAMPLES[name]:
        encoded = getattr(storage, f"encode_{name}")(value)
        assert type(encoded) is bytes
        assert whole(decode(encoded)) == whole(decode(memoryview(encoded))) == whole(value)


@pytest.mark.parametrize("encoded", [b"", b"\xff"])
@pytest.mark.parametrize("name", SAMPLES)
def test_codec_reports_invalid_bytes_as_damage(name: str, encoded: bytes) -> None:
    with pytest.raises(storage.StorageCorrupt, match=f"a stored {name}"):
        getattr(storage, f"decode_{name}")(encoded)


def test_page_lists_every_method_with_its_parameters() -> None:
    methods = (ROOT / "docs" / "toolkit/log-stores.md").read_text().partition("\n### Methods\n")[2]
    listed = re.findall(r"^\| `(\w+)\((.*?)\)` \|", methods, re.MULTILINE)
    assert dict(listed) == {
        name: ", ".join(list(inspect.signature(getattr(storage.RaftStorage, name)).parameters)[1:])
        for name in (*storage.RaftStorage.__abstractmethods__, "recover")
    }


class TestLmdbStorage(StorageSuite):
    def make_storage(self, directory: Path) -> storage.RaftStorage:
        return LmdbStorage(directory / "log")


def test_example_uses_only_exported_names() -> None:
    source = EXAMPLE.read_text()
    assert re.findall(r".*\bgeraft\b.*", source) == ["from geraft import storage"]
    assert set(re.findall(r"\bstorage\.(\w+)", source)) <= set(storage.__all__)


def test_example_accepts_no_write_after_a_failed_one(tmp_path: Path) -> None:
    with closing(LmdbStorage(tmp_path / "log")) as store:
        store.open()
        store.db.set_mapsize(2**20)
        for command_bytes in (2**21, 1):
            with pytest.raises(storage.StorageFailed):
                store.write(storage.Ballot(1), [commands(1, 1, 1, command_bytes)])
        assert store.open() == storage.EMPTY_STATE


def test_power_loss_test_refuses_the_example(tmp_path: Path) -> None:
    calls = [lambda store: store.write(storage.Ballot(1), [])]
    with pytest.raises(NotRecorded, match="C library"):
        assert_survives_power_loss(lambda directory: LmdbStorage(directory / "log"), tmp_path, calls)


def test_forked_child_does_not_keep_the_lock(tmp_path: Path) -> None:
    path = str(tmp_path / "log")
    with storage.locked(path):
        child = os.fork()
        if not child:
            os.kill(os.getpid(), signal.SIGSTOP)
            os._exit(0)
        os.waitpid(child, os.WUNTRACED)
    try:
        with storage.locked(path):
            pass
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)

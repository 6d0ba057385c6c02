"""Only silence ends the transfer of a backup. Its duration and the pauses of its reader do not."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from geraft import Client, MemoryStorage, RaftNode, to_raft_app
from geraft.backups.location import BackupDirectory
from geraft.backups.saver import Saver
from geraft.backups.settings import ContinuousBackup
from geraft.errors import StorageFailed, Unreachable
from geraft.kv import KeyValueApp, put
from geraft.testing.cluster import free_addresses, wait_until
from geraft.threads.native import monotonic
from geraft.transport.members.snapshots import SnapshotRpcs

pytestmark = pytest.mark.slow

SIZE_MIB = 12
"""More than the buffers between the node and its reader hold."""


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    (address,) = free_addresses(1)
    with RaftNode(to_raft_app(KeyValueApp()), MemoryStorage(), id="n1", bootstrap={"n1": address}) as node:
        for number in range(SIZE_MIB):
            node.apply(put(str(number), os.urandom(2**20)), 60)
        with Client(address) as client:
            client.take_snapshot(address)
        yield address


@pytest.fixture
def served(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """The concurrency limit and the context of the last backup on the node."""
    last, in_place = Mock(), SnapshotRpcs._with_slot

    def record(rpcs: SnapshotRpcs, limit: Any, requests: Any, context: Any, pieces: Any) -> Iterator[bytes]:
        last.limit, last.context = limit, context
        return in_place(rpcs, limit, requests, context, pieces)

    monkeypatch.setattr(SnapshotRpcs, "_with_slot", record)
    return last


def pause_reader(limit: Any, seconds: float) -> bool:
    """Let the node see a pause of this length. Return whether the backup has ended."""
    for slot in list(limit._slots):
        slot.idle_since = monotonic() - seconds
    limit.end_idle()
    return not limit


def test_backup_has_no_deadline_and_survives_a_pause_of_hours(address: str, served: Mock) -> None:
    with Client(address) as client:
        pieces = client.backup().pieces
        pause_reader(served.limit, 3 * 3600)
        remaining_seconds = served.context.time_remaining()
        assert sum(map(len, pieces)) > SIZE_MIB * 2**20
        assert remaining_seconds is None or remaining_seconds > 365 * 86400


def test_abandoned_backup_is_ended(address: str, served: Mock) -> None:
    with Client(address) as client:
        pieces = client.backup().pieces
        wait_until("the node ends it", lambda: pause_reader(served.limit, 25 * 3600))
        with pytest.raises(Unreachable):
            list(pieces)


def test_dead_reader_is_dropped(address: str, served: Mock) -> None:
    program = f"import geraft, os; made = geraft.Client({address!r}).backup(); os._exit(0)"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=120)
    wait_until("the node ends the backup", lambda: not served.limit)


def test_failed_upload_ends_the_backup_on_the_node(
    address: str, served: Mock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(BackupDirectory, "put", Mock(side_effect=StorageFailed("full")))  # It keeps its arguments.
    with Client(address) as client:
        assert Saver(client, ContinuousBackup(str(tmp_path)), print, print)._save_full() is None
        wait_until("the node ends the backup", lambda: not served.limit)


def test_wait_for_a_node_that_sends_nothing_ends(address: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SnapshotRpcs, "_make", Mock())
    monkeypatch.setattr(SnapshotRpcs, "_read", Mock())
    with Client(address) as client, pytest.raises(Unreachable):
        client.backup(address, 0.3)


def test_download_over_http_has_no_total_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    aiohttp = pytest.importorskip("aiohttp", reason="make .venv/dev installs it")
    monkeypatch.setattr(aiohttp.client, "DEFAULT_TIMEOUT", aiohttp.ClientTimeout(total=1e-9))
    (tmp_path / "backup").write_bytes(b"state")
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        try:
            assert list(BackupDirectory(f"http://127.0.0.1:{server.server_port}").read_in_pieces("backup")) == [
                b"state"
            ]
        finally:
            server.shutdown()

"""The lock file has a node's address when the start returns, and commands wait while a node starts or ends."""

from __future__ import annotations

import sqlite3
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from click.testing import CliRunner

import geraft
from geraft.cli import main
from geraft.client import Client
from geraft.errors import StorageLocked
from geraft.node.directory_client import ask_node_of
from geraft.opening import storage_in
from geraft.security.secret import SecretTls
from geraft.storage.disk import DiskStorage
from geraft.storage.store_lock import holder_of, locked
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow


@pytest.fixture
def is_announcing(monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """Delay the write of the address into the lock file. The event is set when the delay begins."""
    event, announce = threading.Event(), DiskStorage.announce

    def announce_late(storage: DiskStorage, address: str) -> None:
        event.set()
        time.sleep(0.5)  # a busy machine does not run the log writer's thread at once
        announce(storage, address)

    monkeypatch.setattr(DiskStorage, "announce", announce_late)
    return event


@pytest.fixture
def starting(tmp_path: Path, is_announcing: threading.Event) -> Iterator[Path]:
    """A directory whose node holds the lock and has not written its address yet."""
    with ThreadPoolExecutor(1) as threads:
        start = threads.submit(geraft.open, tmp_path / "n1", Structures, members={"n1": free_addresses(1)[0]})
        try:
            assert is_announcing.wait(30)
            yield tmp_path / "n1"
        finally:
            start.result(30).node.stop()


@contextmanager
def stopping_node(directory: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Yield the identity of a node that has left the network and still holds its lock, as during a last snapshot.

    The node releases the lock after a command has first asked it.
    """
    node = geraft.open(directory, Structures, members={"n1": free_addresses(1)[0]}).node
    identity = wait_until("the birth", lambda: node.status().identity)
    is_closing, was_asked = threading.Event(), threading.Event()
    close_store, close_client = DiskStorage.close, Client.close
    command_thread = threading.current_thread()

    def close_store_late(storage: DiskStorage) -> None:
        is_closing.set()
        was_asked.wait(30)
        close_store(storage)

    def close_client_and_note(client: Client) -> None:
        close_client(client)
        if threading.current_thread() is command_thread:
            was_asked.set()

    monkeypatch.setattr(DiskStorage, "close", close_store_late)
    with ThreadPoolExecutor(1) as threads:
        threads.submit(node.stop, 60)
        assert is_closing.wait(30)
        monkeypatch.setattr(Client, "close", close_client_and_note)
        yield identity


@pytest.mark.usefixtures("is_announcing")
def test_lock_file_has_the_address_when_the_start_returns(tmp_path: Path) -> None:
    (address,) = free_addresses(1)
    with geraft.open(tmp_path, Structures, members={"n1": address}):
        assert holder_of(storage_in(tmp_path).lock_path)[1] == address


def test_secret_waits_for_a_starting_node(starting: Path) -> None:
    done = CliRunner().invoke(main, ["secret", "--data-dir", str(starting)], catch_exceptions=False)
    assert (done.exit_code, done.stdout.count("\n")) == (0, 1), done.output


def test_database_command_waits_for_a_starting_node(starting: Path, tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "shop.db")) as source:
        source.execute("create table item (name)")
    arguments = ["db", "import", str(tmp_path / "shop.db"), "--data-dir", str(starting)]
    done = CliRunner().invoke(main, arguments, catch_exceptions=False)
    assert done.exit_code == 0, done.output


def test_secret_waits_for_a_stopping_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with stopping_node(tmp_path, monkeypatch) as identity:
        done = CliRunner().invoke(main, ["secret", "--data-dir", str(tmp_path)], catch_exceptions=False)
    assert done.exit_code == 0, done.output
    assert SecretTls(done.stdout).identity_in_secret == identity


def test_database_command_does_not_take_the_store_of_a_stopping_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node may be restarting, and its next process would find the store locked."""
    arguments = ["db", "drop", "shop", "--yes", "--data-dir", str(tmp_path), "--app", "geraft.structures:Structures"]
    with stopping_node(tmp_path, monkeypatch):
        done = CliRunner().invoke(main, arguments, catch_exceptions=False)
    assert done.exit_code == 1 and "has just stopped" in done.output, done.output


def test_wait_for_a_node_ends_if_the_holder_runs_none(tmp_path: Path) -> None:
    storage = storage_in(tmp_path)
    with locked(storage.path), pytest.raises(StorageLocked, match=r"within 0\.1 s \(it has started no node\)"):
        ask_node_of(storage, Client.status, None, 0.1)

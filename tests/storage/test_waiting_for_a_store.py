"""wait_for_lock returns the lock of the file that exists in the end."""

from __future__ import annotations

import os
import threading
from pathlib import Path
from typing import Any

import pytest

from geraft.errors import StorageLocked
from geraft.storage import store_lock

SECONDS = 30.0


def test_wait_for_lock_locks_the_replacement_of_a_deleted_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With the lock of a deleted file, two processes would run the node of one directory."""
    name, store = str(tmp_path / "lock"), str(tmp_path / "store")
    opened, open_file = threading.Event(), store_lock.open_file

    def tell(*args: Any) -> int:
        descriptor = open_file(*args)
        opened.set()
        return descriptor

    held = store_lock.lock_ignoring_claims(name, store)
    monkeypatch.setattr(store_lock, "open_file", tell)
    got: list[store_lock.FileLock] = []
    waiter = threading.Thread(target=lambda: got.append(store_lock.wait_for_lock(name)), daemon=True)
    waiter.start()
    assert opened.wait(SECONDS)
    os.unlink(name)
    Path(name).touch()
    held.release()
    waiter.join(SECONDS)
    assert got
    with pytest.raises(StorageLocked):
        store_lock.lock_ignoring_claims(name, store)
    got[0].release()

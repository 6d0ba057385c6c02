"""A single node whose class is edited between its starts, for the tests of deploys."""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from typing import Any

import pytest

import geraft
from geraft.errors import CommandFailed, Refused
from geraft.testing.cluster import free_addresses, wait_until

BANK = """
import geraft
from geraft.structures import Structures

LIMIT = 1000

class Bank(geraft.ReplicatedObject):
    def __init__(self):
        super().__init__()
        self.balances = {"bob": 0}

    @geraft.command
    def deposit(self, account, cents):
        if cents > LIMIT:
            raise geraft.Refused("too much")
        self.balances[account] = self.balances[account] + cents

    @geraft.command
    def close(self, account):
        del self.balances[account]

    @geraft.query
    def all(self):
        return self.balances
"""
FIX = "self.balances[account] + cents", "self.balances.get(account, 0) + cents"
FEE = "+ cents", "+ cents - 1"
STRUCTURES = "Bank(geraft.ReplicatedObject)", "Bank(Structures)"


def in_class(line: str) -> tuple[str, str]:
    return "    def __init__", f"    {line}\n    def __init__"


def source_with(*edits: tuple[str, str]) -> str:
    source = BANK
    for old, new in edits:
        assert old in source
        source = source.replace(old, new)
    return source


def bank_class(*edits: tuple[str, str]) -> Any:
    names: dict[str, Any] = {"__name__": "edited bank"}
    exec(compile(source_with(*edits), "<bank>", "exec", dont_inherit=True), names)
    return names["Bank"]


def use(bank: Any) -> None:
    """Make a call that succeeds, one that fails, and one that is refused."""
    bank.deposit("bob", 5)
    with pytest.raises(CommandFailed):
        bank.deposit("ann", 500)
    with pytest.raises(Refused):
        bank.deposit("bob", 2000)


class Machine:
    """The directory of a node. options: further arguments of geraft.open."""

    def __init__(self, root: Path, id: str = "n1", members: dict[str, str] | None = None, **options: Any) -> None:
        self._directories = (root / f"{id}-{number}" for number in count())
        self.directory = next(self._directories)
        self.members = members or {id: free_addresses(1)[0]}
        self.options = {"id": id, "members": self.members, **options}

    def open(self, kind: Any) -> Any:
        return geraft.open(self.directory, kind, **self.options)

    def run(self, *edits: tuple[str, str]) -> Any:
        return self.open(bank_class(*edits))

    def crash(self) -> None:
        """Go on with a copy of the files as they are now. The node must be idle, and still has to be stopped."""

        def copy() -> Path | None:  # a snapshot may be recorded or deleted meanwhile
            crashed, before = next(self._directories), _listing(self.directory)
            shutil.copytree(self.directory, crashed, ignore=lambda at, names: _no_files(Path(at), names))
            return crashed if _listing(self.directory) == before else None

        self.directory = wait_until("a copy of unchanging files", lambda: _unless_deleted(copy))

    @contextmanager
    def run_and_crash(self, *edits: tuple[str, str]) -> Iterator[Any]:
        with self.run(*edits) as bank:
            yield bank
            self.crash()

    def stored(self) -> tuple[Any, ...]:
        """Return the content of the store and of the files beside the snapshots."""
        storage = geraft.SqliteStorage(self.directory / "log.db")
        state = storage.open()
        try:
            entries = storage.read(state.base.index + 1, state.last_entry.index, 2**30)
        finally:
            storage.close()
        files = {path.name: path.read_bytes() for path in self.directory.glob("snapshots/[!.]*")}
        return state, entries, files


def _listing(directory: Path) -> list[tuple[Path, int, int]]:
    return [(path, path.stat().st_size, path.stat().st_mtime_ns) for path in sorted(directory.rglob("*"))]


def _unless_deleted(copy: Callable[[], Path | None]) -> Path | None:
    try:
        return copy()
    except FileNotFoundError, shutil.Error:
        return None


def _no_files(directory: Path, names: list[str]) -> list[str]:
    return [name for name in names if (directory / name).is_socket() or name.endswith((".lock", "-shm"))]

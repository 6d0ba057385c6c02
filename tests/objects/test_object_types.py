"""mypy --strict knows the methods of a user's class with their signatures, for every way to open the object."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

import geraft

pytestmark = pytest.mark.extended

pytest.importorskip("mypy")

ROOT = Path(__file__).resolve().parent.parent.parent

USER = '''
from dataclasses import dataclass
import geraft
from geraft.client import Client
from geraft.structures import Dict, List, Set, Structures, Transaction

@geraft.register_type
@dataclass
class Account:
    owner: str

class Bank(geraft.ReplicatedObject, name="bank"):
    def __init__(self, limit: int = 5) -> None:
        self.balances: dict[str, int] = {}

    @geraft.command
    def deposit(self, account: str, cents: int, *, note: str = "") -> int:
        """Put money in."""
        return self.balances.setdefault(account, cents)

    @geraft.command(version=2)
    def open_account(self, account: Account) -> None:
        self.deposit(account.owner, 0)

    @geraft.query
    def balance(self, account: str) -> int:
        return self.balances[account]

    @geraft.query
    def __len__(self) -> int:
        return len(self.balances)

class Counter(geraft.SimpleRaftApp):
    def process_write(self, request: bytes, entry_index: int) -> bytes: return b""
    def process_read(self, request: bytes) -> bytes: return b""
    def snapshot(self) -> bytes: return b""
    def restore(self, snapshot: bytes | None) -> None: ...

def use() -> None:
    bank = geraft.open("n1", Bank, id="n1")
    reveal_type(bank)  # Bank
    reveal_type(geraft.open("n1", lambda: Bank(3), id="n1"))  # Bank
    reveal_type(geraft.open("n1", Counter, id="n1"))  # OpenedNode
    reveal_type(geraft.open("n1", Counter(), id="n1"))  # OpenedNode
    with bank as same:
        reveal_type(same)  # Bank
    over = Bank.over(Client("127.0.0.1:7001"), consistency="stale")
    reveal_type(over)  # Bank
    reveal_type(Bank.over(bank.node))  # Bank
    reveal_type(over.deposit("ann", 5, note="x"))  # int
    reveal_type(over.open_account(Account("ann")))  # None
    reveal_type(over.balance("ann"))  # int
    reveal_type(len(over))  # int
    reveal_type(over.deposit.many([("ann", 5), {"account": "bob"}]))  # list[int]
    reveal_type(over.deposit.later("ann", 5).get())  # int
    reveal_type(over.deposit.commit("ann", 5))  # int
    reveal_type(over.with_options(timeout_seconds=2.0).deposit("ann", 5))  # int
    reveal_type(bank.node)  # RaftNode | OpenedNode
    over.deposit(5, 5)  # error: "str"
    over.deposit("ann")  # error: cents
    over.deposit.later("ann", 5, notes="x")  # error: notes
    over.balance("ann", 5)  # error: Too many arguments
    over.balanse("ann")  # error: balanse

def use_structures() -> None:
    store = geraft.open("n1", Structures, id="n1")
    reveal_type(store)  # Structures
    accounts: Dict[str, int] = store.dict("accounts")
    reveal_type(accounts["ann"])  # int
    reveal_type(accounts.get("ann"))  # int | None
    reveal_type(accounts.pop("ann", None))  # int | None
    reveal_type(accounts.incr("ann"))  # int
    reveal_type(dict(accounts))  # dict[str, int]
    for name in reversed(accounts.keys()): ...
    seen: Set[int] = store.set("seen")
    reveal_type(seen | {"x"})  # set[int | str]
    reveal_type(seen & {5})  # set[int]
    seen |= {5}
    log: List[str] = store.list("log")
    reveal_type(log * 2)  # list[str]
    log += ["begun"]
    store.barrier("b", 2, lambda: None, 5.0).wait()
    for change in accounts.watch("a"):
        reveal_type(change.value)  # int | None
    with store.lock("l", lease_seconds=5) as lock:
        reveal_type(lock.token.number)  # int
    with store.queue("q").take(timeout=5.0) as job:
        reveal_type(job.attempt)  # int
    reveal_type(store.election("e").run(lambda: 5))  # int
    def move(transaction: Transaction) -> str:
        transaction.dict("accounts")["ann"] -= 5
        return "moved"
    reveal_type(store.transact(move))  # str
    accounts[5] = 5  # error: "int"
    store.lock("l").acquire(5, timeout="x")  # error: "str"
    store.semaphore("s", "x")  # error: "str"
    store.dictt("x")  # error: dictt
'''


NAMES = [*geraft.__all__, "errors.NotLeader", "signals.leader_changed", "kv.put", "RaftNoed"]
VIEWS = """\
from geraft_flask import current_geraft

reveal_type(current_geraft.lock("report").locked())
current_geraft.dcit("notes")
"""
CONSISTENT_CALLS = [
    "node.read(b'', {})",
    "opened.read(b'', consistency={})",
    "client.read(b'', consistency={})",
    "memory.read(b'', consistency={})",
    "read_pairs(client, consistency={})",
    "Structures.over(client, consistency={})",
    "store.with_options(consistency={})",
    "current_geraft.with_options(consistency={})",
    "Database.over(node, path='file', consistency={})",
    "database.with_options(consistency={})",
    "geraft.db.connect(store, consistency={})",
    "geraft.db.connect(store, factory=geraft.db.Connection, timeout=5, consistency={})",
    "geraft.db.Connection(store, consistency={})",
    "SiteSettings(consistency={})",
]
CONSISTENCIES = """\
import geraft, geraft.db
from geraft.kv import read_pairs
from geraft.sites import SiteSettings
from geraft.sql import Database
from geraft.structures import Structures
from geraft.testing.memory import MemoryCluster
from geraft_flask import current_geraft

node: geraft.RaftNode
opened: geraft.OpenedNode
client: geraft.Client
memory: MemoryCluster[Structures]
store: Structures
database: Database
client.read(b'', geraft.Consistency.LEASE)
read_pairs(client, consistency=geraft.Consistency.STALE)
geraft.db.connect(store, consistency='request')
""" + "\n".join(
    call.format(repr(name)) for call in CONSISTENT_CALLS for name in ("linearizable", "lease", "stale", "stael")
)


@pytest.fixture(scope="module")
def reported(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Output of mypy for the files of a user, checked together because mypy reads all of geraft for them."""
    directory = tmp_path_factory.mktemp("project")
    (directory / "bank.py").write_text(USER)
    (directory / "names.py").write_text("import geraft\n" + "".join(f"reveal_type(geraft.{name})\n" for name in NAMES))
    (directory / "views.py").write_text(VIEWS)
    (directory / "reads.py").write_text(CONSISTENCIES)
    options = ["--strict", "--no-error-summary", "--config-file=", "--follow-imports=silent"]  # as if it were installed
    done = subprocess.run(
        [sys.executable, "-m", "mypy", *options, "bank.py", "names.py", "views.py", "reads.py"],
        cwd=directory,
        env={
            "MYPYPATH": f"{ROOT}:{ROOT / 'plugins' / 'geraft-flask'}",
            "MYPY_CACHE_DIR": str(ROOT / ".mypy_cache" / "of_users"),
        },
        capture_output=True,
        text=True,
        check=False,
    )
    return done.stdout


def test_type_checker_knows_exactly_the_existing_names(reported: str) -> None:
    lines = [line.partition("names.py:")[2] for line in reported.splitlines() if line.startswith("names.py:")]
    assert len([line for line in lines if "Revealed type" in line and line.split('"')[1] != "Any"]) == len(NAMES) - 1
    (error,) = [line for line in lines if ": error: " in line]
    assert 'has no attribute "RaftNoed"' in error


def test_type_checker_knows_the_methods_of_current_geraft(reported: str) -> None:
    revealed, error = [line for line in reported.splitlines() if line.startswith("views.py:")]
    assert revealed.endswith('bool"')
    assert '"Structures" has no attribute "dcit"' in error


def test_type_checker_rejects_exactly_the_misspelt_consistencies(reported: str) -> None:
    lines = CONSISTENCIES.splitlines()
    rejected = {lines[int(number) - 1] for number in re.findall(r"^reads\.py:(\d+): error", reported, re.MULTILINE)}
    assert rejected == {call.format("'stael'") for call in CONSISTENT_CALLS}


def test_type_checker_uses_the_signatures_of_the_methods(reported: str) -> None:
    printed: dict[int, str] = {}
    for line in reported.splitlines():
        found = re.match(r"bank\.py:(\d+): (?:error|note): (.*)", line)
        if found:  # messages about geraft itself, which mypy does not show for an installed package
            printed[int(found[1])] = printed.get(int(found[1]), "") + found[2]
    for number, line in enumerate(USER.splitlines(), start=1):
        code, _, expected = line.partition("  # ")
        if not expected:
            assert number not in printed, f"{line}: {printed[number]}"
        elif expected.startswith("error: "):
            assert expected.removeprefix("error: ") in printed[number], printed[number]
        else:
            revealed = re.sub(r"(\w+\.)+", "", printed.get(number, "nothing"))
            assert revealed == f'Revealed type is "{expected}"', f"{code}: {revealed}"

"""A node finds a stored type whose module is imported lazily."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from geraft.testing.cluster import free_addresses

pytestmark = [
    pytest.mark.slow,
    pytest.mark.interpreter,
    pytest.mark.skipif(sys.version_info < (3, 15), reason="lazy imports need Python 3.15"),
]

FILES = {
    "accounts.py": """
import dataclasses, geraft
Account = geraft.register_type(dataclasses.make_dataclass("Account", ["cents"]))
""",
    "models.py": "lazy import tiers",
    "tiers.py": """
import enum, geraft
Tier = geraft.register_type(name="another name")(enum.Enum("Tier", "GOLD"))
""",
    "bank.py": """
import sys
import geraft
lazy import not_installed
lazy import models
lazy from accounts import Account

class Bank(geraft.ReplicatedObject):
    def __init__(self):
        self.values = []

    @geraft.command
    def add(self):
        self.values += Account(5), models.tiers.Tier.GOLD
        return repr(self.values[:2]), len(self.values)

with geraft.open("n1", Bank, id="n1", members={"n1": sys.argv[1]}, timeout_seconds=60) as bank:
    print(*bank.add())
    if sys.argv[2] == "snapshot":
        bank.node.take_snapshot()
""",
}


def test_lazily_imported_types_are_found_in_the_log_and_in_a_snapshot(tmp_path: Path) -> None:
    for name, source in FILES.items():
        (tmp_path / name).write_text(source)
    (address,) = free_addresses(1)
    for length, end in [(2, "log"), (4, "snapshot"), (6, "log")]:
        command = [sys.executable, "bank.py", address, end]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
        assert done.stdout == f"[Account(cents=5), <Tier.GOLD: 1>] {length}\n", done.stderr

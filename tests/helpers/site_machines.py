"""State machines of each base class for the tests of sites. All take commands such as b"tea 5", and reads of b"tea"."""

from __future__ import annotations

import sys
from pathlib import Path
from types import ModuleType

from manual_pages import ROOT, readme_code

PAGE = ROOT / "docs" / "toolkit" / "state-machine.md"
SOURCE = (
    "".join(readme_code(mark, PAGE) for mark in ("class Stock(", "class Ledger("))
    + """
import os
import geraft

class Simple(geraft.SimpleRaftApp, name="simple"):
    def process_write(self, request, entry_index):
        return change(self.counts, request)

    def process_read(self, request):
        return b"%d" % self.counts.get(request.decode(), 0)

    def snapshot(self):
        return json.dumps(self.counts, sort_keys=True).encode()

    def restore(self, snapshot):
        self.counts = json.loads(snapshot or "{}")

def on_disk():
    os.makedirs(os.environ["LEDGER_DIRECTORY"], exist_ok=True)
    return Ledger(os.environ["LEDGER_DIRECTORY"] + "/ledger.db")

def adapted():
    return geraft.to_raft_app(Simple())

instance = adapted()
"""
)
FACTORIES = ("Simple", "Stock", "on_disk", "adapted")
"""The names in SOURCE that create a state machine. `instance` is one already."""


def load_machines(directory: Path, monkeypatch) -> ModuleType:
    """Return SOURCE as the new module `machines`, whose DiskRaftApp keeps its files in the directory."""
    module = ModuleType("machines")
    monkeypatch.setitem(sys.modules, "machines", module)
    monkeypatch.setenv("LEDGER_DIRECTORY", str(directory / "ledger"))
    exec(SOURCE, vars(module))
    return module

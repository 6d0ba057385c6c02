"""An edited Bank without a node, for the tests of the variables outside an object."""

from __future__ import annotations

from restarts import bank_class

from geraft.objects.app import ObjectApp
from geraft.runtime.extension import extension_of
from geraft.testing.memory import MemoryCluster

Edit = tuple[str, str]


def closing(statement: str) -> Edit:
    return "del self.balances[account]", statement


def showing(expression: str) -> Edit:
    return "return self.balances", f"return {expression}"


class Process:
    """A newly defined class, whose app gets its commands in batches, as on a node."""

    def __init__(self, *edits: Edit, snapshot: bytes | None = None) -> None:
        self.kind = bank_class(*edits)
        cluster = MemoryCluster(self.kind)
        self.app: ObjectApp = cluster.app
        self.app.restore(snapshot)
        self.bank = self.kind.over(cluster)
        self.checks = extension_of(self.app)._checks

    def close(self, *accounts: str) -> Process:
        self.checks.begin_batch()
        for account in accounts:
            self.bank.close(account)
        self.checks.end_batch(1)
        return self

    def snapshot(self) -> bytes:
        made = self.app.begin_snapshot()()
        return made if isinstance(made, bytes) else b"".join(made)

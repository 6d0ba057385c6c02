"""Three nodes hold one bank, each in a process of its own, and each pays in.

Run it, and run it again, from the root of the clone: python examples/three_nodes/bank.py
"""

import multiprocessing
import sys
from pathlib import Path
from threading import Barrier

import geraft

DATA = Path(__file__).with_name("data")
MEMBERS = {"n1": "127.0.0.1:7001", "n2": "127.0.0.1:7002", "n3": "127.0.0.1:7003"}


class Bank(geraft.ReplicatedObject):
    def __init__(self) -> None:
        self.balances: dict[str, int] = {}

    @geraft.command
    def deposit(self, account: str, cents: int) -> int:
        if not isinstance(cents, int) or cents <= 0:
            raise geraft.Refused("a deposit must be a whole number above 0")
        self.balances[account] = self.balances.get(account, 0) + cents
        return self.balances[account]


def run_node(name: str, all_paid_in: Barrier) -> None:
    with geraft.open(DATA / name, Bank, id=name, members=MEMBERS) as bank:
        cents = bank.deposit("ann", 100)
        sys.stdout.write(f"{name}: ann has {cents}\n")  # print may write the newline separately, after another line
        all_paid_in.wait()  # a write needs two running nodes, so no node may stop before the last write


if __name__ == "__main__":
    processes = multiprocessing.get_context("spawn")
    all_paid_in = processes.Barrier(len(MEMBERS))
    nodes = [processes.Process(target=run_node, args=(name, all_paid_in)) for name in MEMBERS]
    for node in nodes:
        node.start()
    for node in nodes:
        node.join()

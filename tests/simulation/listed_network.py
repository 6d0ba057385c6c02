"""Virtual time, greenlets that block in it, and an unreliable network, for the simulation of listed machines."""

from __future__ import annotations

import heapq
import itertools
import logging
import random
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from types import SimpleNamespace
from typing import TYPE_CHECKING
from unittest.mock import patch

from greenlet import getcurrent, greenlet

from geraft import recovery
from geraft.runtime.loop import feature_levels
from geraft.runtime.startup import joining, listed_entry, store_validator
from geraft.storage import base

if TYPE_CHECKING:
    from listed_node import Node

TICK_SECONDS = 0.25
EPOCH_SECONDS = 1_800_000_000


def address_of(id: str) -> str:
    return f"{id}:1"


class Network:
    """The clock and the connections of all machines.

    nodes: the running processes, by address.
    cut_off: the addresses on one side of a partition.
    is_calm: whether all messages arrive quickly, except across a partition.
    """

    def __init__(self, rng: random.Random) -> None:
        self.rng = rng
        self.now = 0.0
        self.numbers = itertools.count(1)
        self.nodes: dict[str, Node] = {}
        self.cut_off: set[str] = set()
        self.is_calm = False
        self._agenda: list[tuple[float, int, Callable[[], object]]] = []
        self._greenlets: list[greenlet] = []

    def reach(self, source: str, address: str) -> Node | None:
        """Return the process that a connection from `source` finds at the address."""
        node = self.nodes.get(address)
        return node if node and node.listens and (source in self.cut_off) == (address in self.cut_off) else None

    def after(self, seconds: float, run: Callable[[], object]) -> None:
        heapq.heappush(self._agenda, (self.now + seconds, next(self.numbers), run))

    def transmit(self, arrive: Callable[[], object]) -> None:
        """Call `arrive` after the delay of a message, unless the message is lost."""
        chance = 1.0 if self.is_calm else self.rng.random()
        if chance > 0.02:
            self.after(self.rng.uniform(0, 1.5 if chance < 0.05 else 0.02), arrive)

    def pass_time(self, seconds: float) -> None:
        end = self.now + seconds
        while self._agenda and self._agenda[0][0] <= end:
            self.now, _, run = heapq.heappop(self._agenda)
            run()
        self.now = end

    def wait_until(self, holds: Callable[[], object], seconds: float) -> bool:
        """Let time pass until the condition holds. Return False if it does not within the time."""
        end = self.now + seconds
        while not holds():
            if self.now >= end:
                return False
            self.pass_time(0.05)
        return True

    def spawn(self, node: Node, run: Callable[[], object]) -> None:
        """Run blocking code of the node in a greenlet, which does not continue once the node has stopped."""

        def begin() -> None:
            worker = greenlet(run)
            worker.node = node
            self._greenlets.append(worker)
            worker.switch()

        self.after(0, lambda: node.is_running and begin())

    def sleep(self, seconds: float) -> None:
        worker = getcurrent()
        self.after(seconds, lambda: worker.node.is_running and worker.switch())
        worker.parent.switch()

    @contextmanager
    def replacing_time_and_chance(self) -> Iterator[None]:
        """Give the startup code of geraft this clock and these random numbers. Ends all greenlets afterwards."""

        def pause(seconds: float) -> None:
            self.sleep(max(seconds, TICK_SECONDS))  # shorter pauses only cost time

        def drawn(prefix: str) -> dict[str, object]:
            return {"uuid": SimpleNamespace(uuid4=lambda: SimpleNamespace(hex=f"{prefix}{next(self.numbers)}"))}

        clock = {"monotonic": lambda: self.now}
        with ExitStack() as stack:
            for module, names in (
                (store_validator, {**clock, "sleep": pause, "can_be_set_aside": lambda *_: True}),
                (
                    joining,
                    {**clock, "sleep": pause, "MembershipRequest": lambda *args: getcurrent().node.request(*args)},
                ),
                (listed_entry, {**clock, "gevent": SimpleNamespace(sleep=pause)}),
                (feature_levels, drawn("identity")),
                (base, drawn("store")),
                (recovery, {**drawn("recovered"), "time": SimpleNamespace(time=lambda: EPOCH_SECONDS + self.now)}),
            ):
                stack.enter_context(patch.multiple(module, **names))
            stack.callback(logging.disable, logging.root.manager.disable)
            logging.disable(logging.ERROR)
            try:
                yield
            finally:
                for worker in self._greenlets:
                    worker.throw()

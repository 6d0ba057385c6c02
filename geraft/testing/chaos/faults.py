"""Apply the faults of a plan to a cluster."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field

from geraft.client import Client
from geraft.errors import GeraftError
from geraft.testing.chaos.plan import Fault, victims
from geraft.testing.cluster import OUTSIDE, LinkedCluster, NamespacedCluster
from geraft.testing.links import Links, Pair

FLAP_SECONDS = 0.7
RESET_SECONDS = 0.5
SLOW_SECONDS = (0.02, 0.3)
TRANSFER_SECONDS = 1.0
SNAPSHOT_SECONDS = 0.5
LEADER_TIMEOUT_SECONDS = 1.0
ADMIN_SECONDS = 5.0
MEND_SECONDS = 60.0
"""Time limit for making all nodes voters again after a membership fault, even if other faults occur meanwhile."""


@dataclass(kw_only=True)
class InjectedFault:
    """The record of a fault that was injected, or whose injection failed. Times are those of time.monotonic()."""

    fault: Fault
    affected: tuple[str, ...]
    leader: str
    """The leader when the fault began, "" if none was known."""
    began: float
    ended: float = 0.0
    error: str = ""
    """An error that fails the run, "" if there was none."""
    refused: list[str] = field(default_factory=list)
    """Errors of the requests that the fault made and the cluster did not carry out, such as a leadership transfer.

    These errors do not fail the run.
    """

    def __str__(self) -> str:
        names = ", ".join(f"{node} (leads)" if node == self.leader else node for node in self.affected)
        return f"{self.fault.kind} {names or 'no node, as all are in use'}"


@dataclass
class FaultRunner:
    """Injects the faults of a plan, each in its own thread.

    report: called with a message when a fault begins and when it ends. ending: set this event to end all faults early.
    """

    cluster: LinkedCluster | NamespacedCluster
    began: float
    report: Callable[[str], None]
    played: list[InjectedFault] = field(default_factory=list)
    ending: threading.Event = field(default_factory=threading.Event)
    _lock: threading.Lock = field(default_factory=threading.Lock)
    _in_hand: set[str] = field(default_factory=set)
    _membership: threading.Lock = field(default_factory=threading.Lock)
    _threads: list[threading.Thread] = field(default_factory=list)

    def play(self, plan: list[Fault]) -> None:
        """Inject the faults of the plan, and block until all of them have ended."""
        for fault in plan:
            if self.ending.wait(max(0.0, self.began + fault.at_seconds - time.monotonic())):
                break
            thread = threading.Thread(target=self._play, args=(fault,), name=f"fault {fault.kind}")
            self._threads.append(thread)
            thread.start()
        for thread in self._threads:
            thread.join()

    def is_controlled(self, node: str) -> bool:
        """Whether a fault currently controls the node's process, in which case the process is allowed to be down."""
        with self._lock:
            return node in self._in_hand

    @property
    def under_way(self) -> list[InjectedFault]:
        return [played for played in self.played if not played.ended]

    def _play(self, fault: Fault) -> None:
        played = InjectedFault(fault=fault, affected=(), leader=self._leader(), began=time.monotonic())
        try:
            with self._chosen(fault, played.leader) as affected:
                played.affected = tuple(affected)
                self.played.append(played)
                self.report(f"{played} for {fault.seconds:.1f} s")
                if affected:
                    self._do(fault, affected, played)
        except Exception as error:
            played.error = f"{type(error).__name__}: {error}"
        finally:
            played.ended = time.monotonic()
        self.report(f"{played} is over" + (f", with an error: {played.error}" if played.error else ""))

    def _leader(self) -> str:
        try:
            return self.cluster.leader(LEADER_TIMEOUT_SECONDS)
        except AssertionError, GeraftError:
            return ""

    @contextmanager
    def _chosen(self, fault: Fault, leader: str) -> Iterator[list[str]]:
        """Yield the nodes that the fault affects. Each process is controlled by at most one fault at a time."""
        takes_process = fault.kind in ("kill", "stop", "pause", "replace")
        takes_membership = fault.kind in ("remove", "demote", "shrink", "replace")
        if takes_membership and not self._membership.acquire(blocking=False):
            yield []
            return
        with self._lock:
            free = [node for node in self.cluster.members if not takes_process or node not in self._in_hand]
            affected = victims(fault, free, leader)
            if takes_process:
                self._in_hand.update(affected)
        try:
            yield affected
        finally:
            if takes_membership:
                self._membership.release()
            if takes_process:
                with self._lock:
                    self._in_hand.difference_update(affected)

    def _do(self, fault: Fault, affected: list[str], played: InjectedFault) -> None:
        cluster, links, rng = self.cluster, self.cluster.links, random.Random(fault.draw)
        others = sorted(set(cluster.members) - set(affected))
        outgoing = [(node, other) for node in affected for other in others]
        incoming = [(other, node) for node, other in outgoing]
        a_link = [rng.choice(outgoing)] if outgoing else []
        addresses = [cluster.address(node) for node in affected]
        proxies = links if isinstance(links, Links) else None
        match fault.kind:
            case "kill":
                for node in affected:
                    cluster.kill(node)
                self._last(fault)
                cluster.start(*affected)
            case "stop":
                for node in affected:
                    cluster.nodes[node].terminate()
                for node in affected:
                    cluster.nodes[node].wait_until_ended()
                self._last(fault)
                cluster.start(*affected)
            case "pause":
                for node in affected:
                    cluster.pause(node)
                try:
                    self._last(fault)
                finally:
                    for node in affected:
                        cluster.resume(node)
            case "isolate" | "split":
                self._last(fault, links.cut([*outgoing, *incoming]))
            case "mute":
                self._last(fault, links.cut(outgoing))
            case "deafen":
                self._last(fault, links.cut(incoming))
            case "part":
                self._last(fault, links.cut([*a_link, *((hearer, sayer) for sayer, hearer in a_link)]))
            case "one-way":
                self._last(fault, links.cut(a_link))
            case "flap":
                self._repeat(fault, FLAP_SECONDS, lambda: self._cut_for(FLAP_SECONDS / 2, [*outgoing, *incoming]))
            case "slow" if proxies is not None:
                self._last(fault, proxies.slow([*outgoing, *incoming], *SLOW_SECONDS))
            case "half-open" if proxies is not None:
                for node, other in outgoing:
                    ends = (node, other)
                    proxies.half_open(*(ends if rng.random() < 0.5 else ends[::-1]))
                self._last(fault)
            case "reset" if proxies is not None:
                self._repeat(fault, RESET_SECONDS, lambda: [proxies.reset(*pair) for pair in outgoing])
            case "no-callers":
                self._last(fault, links.cut([pair for node in affected for pair in ((node, OUTSIDE), (OUTSIDE, node))]))
            case "mute-to-callers":
                self._last(fault, links.cut([(node, OUTSIDE) for node in affected]))
            case "transfer":
                self._repeat(
                    fault, TRANSFER_SECONDS, lambda: self._ask(played, lambda client: client.transfer_leadership())
                )
            case "snapshot":
                self._repeat(
                    fault,
                    SNAPSHOT_SECONDS,
                    lambda: self._take_snapshots(played, addresses),
                )
            case "remove":
                self._ask(played, lambda client: client.remove_server(affected[0], timeout_seconds=ADMIN_SECONDS))
                self._last(fault)
                self._make_all_voters()
            case "demote":
                self._ask(played, lambda client: client.demote(affected[0], timeout_seconds=ADMIN_SECONDS))
                self._last(fault)
                self._make_all_voters()
            case "shrink":
                self._ask(played, lambda client: client.change_membership(voters=others, timeout_seconds=ADMIN_SECONDS))
                self._last(fault)
                self._make_all_voters()
            case "replace":
                cluster.kill(affected[0])
                # Remove the node before it returns with an empty store, so that no quorum relies on the data it lost.
                self._until_done(lambda client: client.remove_server(affected[0], timeout_seconds=ADMIN_SECONDS))
                self._last(fault)
                cluster.replace(affected[0])
                self._make_all_voters()
            case kind:
                raise ValueError(f"unknown kind of fault: {kind}")

    def _ask(self, played: InjectedFault, what: Callable[[Client], object]) -> None:
        """Make a request to the cluster. An error is recorded and not raised, because faults may make the request
        fail."""
        try:
            with self.cluster.client(ADMIN_SECONDS) as client:
                what(client)
        except GeraftError as error:
            played.refused.append(f"{type(error).__name__}: {error}")

    def _take_snapshots(self, played: InjectedFault, addresses: list[str]) -> None:
        def take_all(client: Client) -> None:
            for address in addresses:
                client.take_snapshot(address, timeout_seconds=ADMIN_SECONDS)

        self._ask(played, take_all)

    def _until_done(self, what: Callable[[Client], object]) -> None:
        """Repeat the request until it succeeds. Raises the last error after MEND_SECONDS."""
        deadline = time.monotonic() + MEND_SECONDS
        with self.cluster.client(ADMIN_SECONDS) as client:
            while True:
                try:
                    what(client)
                    return
                except GeraftError:
                    if time.monotonic() > deadline:
                        raise
                    time.sleep(0.2)

    def _make_all_voters(self) -> None:
        voters = dict(self.cluster.members)
        self._until_done(lambda client: client.change_membership(voters=voters, timeout_seconds=2 * ADMIN_SECONDS))

    def _last(self, fault: Fault, *during: AbstractContextManager[None]) -> None:
        with ExitStack() as stack:
            for one in during:
                stack.enter_context(one)
            self.ending.wait(fault.seconds)

    def _repeat(self, fault: Fault, every_seconds: float, what: Callable[[], object]) -> None:
        until = time.monotonic() + fault.seconds
        while time.monotonic() < until and not self.ending.is_set():
            what()
            self.ending.wait(every_seconds)

    def _cut_for(self, seconds: float, pairs: list[Pair]) -> None:
        with self.cluster.links.cut(pairs):
            self.ending.wait(seconds)

"""Clusters without Raft, whose answers a test controls, and helpers for the tests that use them."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from geraft.client import membership, retry

sys.path.insert(0, str(Path(__file__).parent.parent / "transport"))
from transport_harness import Peer

from geraft.calls.requests import CallKind, SessionWrite
from geraft.client.session import WriteSession
from geraft.errors import GeraftError, NoLeader, NothingHappened, NotLeader
from geraft.pb import geraft_pb2 as pb
from geraft.testing.cluster import free_addresses
from geraft.threads.native import monotonic

ENDLESS_SECONDS = 3600.0
"""A time limit that no test can wait for."""

endless_limits = pytest.mark.real_limits(
    client_connect_seconds=ENDLESS_SECONDS,
    client_hello_seconds=ENDLESS_SECONDS,
    client_probe_seconds=ENDLESS_SECONDS,
    client_poll_seconds=ENDLESS_SECONDS,
    connection_ping_seconds=ENDLESS_SECONDS,
    connection_silence_seconds=ENDLESS_SECONDS,
)
"""Marks a test whose client never gives up on a silent server. A call that waits for such a server hangs."""


class StubCluster:
    """Three servers, one of which leads; the others answer with its address."""

    def __init__(self) -> None:
        self.peers = {id: Peer(id) for id in ("n1", "n2", "n3")}
        self.lead("n1")

    def lead(self, leader: str) -> None:
        for id, peer in self.peers.items():
            address = self.peers[leader].address if leader else ""
            peer.leader = (leader, address)
            peer.members = {other: self.peers[other].address for other in self.peers}
            peer.call_error = NotLeader(f"{id} does not lead", leader_id=leader, leader_address=address)
            if not leader:
                peer.call_error = NoLeader(f"{id} knows no leader")
        if leader:
            self.peers[leader].call_error = None

    @property
    def seeds(self) -> list[str]:
        return [peer.address for peer in self.peers.values()]


class SessionCluster:
    """A WriteSession, and a cluster without connections that answers its calls. sent: all received calls.

    A write is answered with the next item of `outcomes`, by default with its number.

    writes_max: the window of the session. As in the replicated state, a write beyond the window is refused.
    write_seconds: the default timeout of `write`.
    """

    def __init__(self, *, writes_max: float = math.inf, write_seconds: float = 20.0) -> None:
        self._writes_max = writes_max
        self._write_seconds = write_seconds
        self.sent: list[tuple[CallKind, SessionWrite]] = []
        self.outcomes: list[Any] = []
        self.on_send: Callable[[CallKind, SessionWrite], None] = lambda kind, name: None
        self.session = WriteSession(self._attempt, lambda error: isinstance(error, NothingHappened))

    def _attempt(self, kind: CallKind, command: bytes, name: SessionWrite, deadline: float) -> Any:
        self.sent.append((kind, name))
        self.on_send(kind, name)
        if kind is CallKind.OPEN_SESSION:
            outcome: Any = pb.OpenSessionRep(session=len(self.sent) * 10).SerializeToString()
        elif kind is CallKind.CLOSE_SESSION:
            outcome = 0
        elif name.number - name.answered_below >= self._writes_max:
            outcome = NothingHappened(f"{name} is too far ahead")
        else:
            outcome = self.outcomes.pop(0) if self.outcomes else b"%d" % name.number
        if isinstance(outcome, GeraftError):
            raise outcome
        return outcome

    def write(self, seconds: float | None = None) -> Any:
        if seconds is None:
            seconds = self._write_seconds
        return self.session.write(CallKind.APPLY, b"c", monotonic() + seconds)

    @property
    def writes(self) -> list[SessionWrite]:
        return [name for kind, name in self.sent if kind is CallKind.APPLY]

    def opened(self) -> int:
        return sum(kind is CallKind.OPEN_SESSION for kind, _ in self.sent)


def free_address() -> str:
    return free_addresses(1)[0]


@contextmanager
def time_running_out() -> Iterator[None]:
    """Let the time of a repeated call run out after five pauses, however long its attempts take."""
    pauses: list[float] = []

    def now() -> float:
        return monotonic() + (ENDLESS_SECONDS if len(pauses) >= 5 else 0.0)

    with pytest.MonkeyPatch.context() as patch:
        for module in (retry, membership):
            patch.setattr(module, "monotonic", now)
            patch.setattr(module, "sleep", pauses.append)
        yield


def assert_fails(call: Callable[[], object], kind: type[GeraftError], *parts: str) -> None:
    """Check that the call raises an error of this kind with these texts when its time is up."""
    with time_running_out(), pytest.raises(kind) as caught:
        call()
    assert [part for part in parts if part not in str(caught.value)] == [], caught.value

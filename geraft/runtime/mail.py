"""What a node needs of its transport."""

from __future__ import annotations

from typing import Protocol

from geraft.calls.requests import AdminRequest, Call
from geraft.core.entries import EntryId
from geraft.core.messages import PeerMessage
from geraft.transport.keepalive import KeepAlive
from geraft.transport.services import SnapshotSink


class Mail(Protocol):
    """What the node loop needs. Nothing of it blocks."""

    @property
    def command_bytes_max(self) -> int:
        """The largest command that can be sent to every member."""

    def send(self, to: str, message: PeerMessage) -> None: ...

    def set_peers(self, peers: dict[str, str]) -> None: ...

    def forward(self, leader_id: str, calls: list[Call]) -> None: ...

    def forward_admin_request(self, leader_id: str, admin_request: AdminRequest) -> None: ...

    def fetch_snapshot(self, leader_id: str, sink: SnapshotSink) -> None: ...


class QuiesceMail(Protocol):
    """What quiescence needs."""

    def keepalive_of(self, peer: str) -> KeepAlive | None: ...

    def offer_quiesce(self, peer: str, term: int, last_entry: EntryId, number: int) -> None: ...

    def answer_quiesce(self, leader_id: str, term: int, number: int, quiescent: bool) -> None: ...

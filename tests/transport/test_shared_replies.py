"""Replies over streams that many groups share use the newest remaining stream."""

from __future__ import annotations

import threading
from typing import Any

from transport_harness import Peer

from geraft.core.entries import EntryId
from geraft.core.messages import Heartbeat, HeartbeatReply
from geraft.threads.hub import acquire_hub, release_hub
from geraft.transport.members.keepalive import ProcessKeepalive, QuiesceOffer
from geraft.transport.members.peer_inbound import PeerInbox

HEARTBEAT = Heartbeat(sender="n2", sender_store="store-n2", term=1, commit_index=0, round=1)


class Stream:
    """Records the replies."""

    def __init__(self) -> None:
        self.sent: list[bytes] = []

    def put(self, kind: int, encoded: bytes) -> None:
        self.sent.append(encoded)

    def close(self) -> None:
        pass


class Taken(tuple[Stream, ...]):
    """Streams that end. While that is processed, another thread replaces one of them."""

    def __new__(cls, streams: Any, meanwhile: Any) -> Taken:
        made = super().__new__(cls, streams)
        made.thread = threading.Thread(target=meanwhile)
        return made

    thread: threading.Thread

    def __contains__(self, stream: object) -> bool:
        if super().__contains__(stream):
            if not self.thread.ident:
                self.thread.start()
                self.thread.join(0.2)
            return True
        return False


def test_an_ending_stream_does_not_remove_its_successor() -> None:
    hub = acquire_hub()
    node = Peer("n1", hub=hub, start=False)
    inbound = PeerInbox(node)
    try:
        old, new = Stream(), Stream()
        offer = QuiesceOffer(
            sender="n2", term=1, last_entry=EntryId(1, 1), number=1, keepalive=ProcessKeepalive(lambda run: None)
        )
        inbound.deliver(HEARTBEAT, old)
        inbound.deliver(offer, old)

        def take_over() -> None:
            inbound.deliver(HEARTBEAT, new)
            inbound.deliver(offer, new)

        gone = Taken([old], take_over)
        inbound.forget(gone)
        gone.thread.join(60)
        inbound.answer_quiesce("n2", 1, 1, True)
        inbound.reply("n2", HeartbeatReply(sender="n1", sender_store="store-n1", term=1, round=1))
        assert len(new.sent) == 2
        assert not old.sent
        inbound.forget((new,))
        inbound.answer_quiesce("n2", 1, 1, False)
        assert len(new.sent) == 2
    finally:
        node.stop()
        release_hub(hub)

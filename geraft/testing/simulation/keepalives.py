"""Simulates the keep-alive streams between processes. Keep-alives replace the Raft heartbeats while an idle cluster is
quiescent (runtime/loop/quiescence.py, transport/members/multiplexer.py).

Each server has a stream to each other server. Like a gRPC stream it delivers in order and without loss until it breaks:
when a message can't get through, or when the process at one end crashes. Each end detects the break at a different
time. Raft messages do not use these streams, so they may overtake keep-alives.
"""

from __future__ import annotations

import random
from collections.abc import Callable

from geraft.core.entries import EntryId
from geraft.core.events import PeerConnected, PeerDisconnected
from geraft.testing.simulation.world import Server, World
from geraft.transport.members.keepalive import ProcessKeepalive, QuiesceAnswer, QuiesceNote, QuiesceOffer

BEAT_SECONDS = 0.1
NOTICE_SECONDS = 2.0
"""Longest time until an end detects that the stream is broken."""


class _End:
    """One end of a stream. It lasts until the process of its server ends.

    The process may outlive the node, because it also runs nodes of other groups.
    """

    def __init__(self, server: Server, other: str, ended: Callable[[], None]) -> None:
        self.server = server
        self.other = other
        self.process = server.process
        self.keepalive = ProcessKeepalive(lambda run: server.at_once(run), server.clock)
        self._ended = ended
        self.gone = False

    @property
    def there(self) -> bool:
        """Whether the process that opened this end still runs."""
        server = self.server
        return server.process_runs and server.process == self.process

    @property
    def lives(self) -> bool:
        return not self.gone and self.there

    def put(self, item: QuiesceNote) -> None:
        """Put the item into the node's inbox. Does nothing without a running node."""
        if self.server.raft is not None:
            self.server.put(item)

    def on_keepalive(self) -> None:
        """Record a keep-alive from the peer's process.

        If the peer's node is running, the keep-alive also counts as a message from that node.
        """
        self.keepalive.seen()
        world = self.server.world
        if world.servers[self.other].raft is not None:
            self.server.heard[self.other] = world.now

    def go(self) -> None:
        """Make this end detect that the stream is broken."""
        if not self.gone:
            self.gone = True
            if self.there:
                self.keepalive.end()
                self._ended()


class Stream:
    """A stream from the server that dials to the one that listens."""

    def __init__(self, world: World, chance: random.Random, dialler: Server, listener: Server):
        self._world = world
        self._chance = chance
        self.broken = False
        self.near = _End(dialler, listener.id, lambda: dialler.at_once(dialler.put, PeerDisconnected(peer=listener.id)))
        self.far = _End(listener, dialler.id, lambda: None)
        self._last = {True: 0.0, False: 0.0}

    def send(self, *, there: bool, action: Callable[[_End], None]) -> None:
        """Run the action at the receiving end of the stream, after all earlier actions in the same direction.

        Breaks the stream if the sending end is closed or the receiver is unreachable.

        there: the direction. True is from the dialler to the listener, and False is the reverse.
        """
        if self.broken:
            return
        sender, receiver = (self.near, self.far) if there else (self.far, self.near)
        if not sender.lives or not self._world.injector.reaches(sender.server.id, receiver.server.id):
            self.break_off()
            return
        at = max(self._last[there], self._world.now + self._world.latency * (0.5 + self._chance.random()))
        self._last[there] = at
        self._world.at(at - self._world.now, self._arrive, receiver, action)

    def _arrive(self, receiver: _End, action: Callable[[_End], None]) -> None:
        if not receiver.there:
            self.break_off()
        elif receiver.gone:
            pass
        elif receiver.server.raft is None:
            action(receiver)
        else:
            receiver.server.at_once(action, receiver)

    def break_off(self) -> None:
        if not self.broken:
            self.broken = True
            for end in (self.near, self.far):
                self._world.at(self._chance.random() ** 3 * NOTICE_SECONDS, end.go)


class KeepAlives:
    """All keep-alive streams of a cluster whose nodes quiesce when idle."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.chance = random.Random(f"pulses {world.seed}")  # separate, so other simulations replay unchanged
        self.idle_seconds = self.chance.choice((0.1, 0.3, 1.0))
        self._streams: dict[tuple[str, str], Stream] = {}
        self._heard_by: dict[str, dict[str, Stream]] = {}  # the same streams, by listener and dialler

    def begin(self) -> None:
        for dialler in self.world.servers:
            for listener in self.world.servers:
                if dialler != listener:
                    self.world.at(self.chance.random() * BEAT_SECONDS, self._beat, dialler, listener)

    def stream(self, dialler: str, listener: str) -> Stream | None:
        """Return the stream, or None if there is none or the dialler has detected that it is broken."""
        stream = self._streams.get((dialler, listener))
        return stream if stream is not None and stream.near.lives else None

    def _beat(self, dialler: str, listener: str) -> None:
        """Send a keep-alive if the process runs, or dial again after a detected break. Repeats every BEAT_SECONDS."""
        world = self.world
        world.at(BEAT_SECONDS, self._beat, dialler, listener)
        server, other = world.servers[dialler], world.servers[listener]
        if not server.process_runs or server.paused_until > world.now:
            return
        now = server.clock()
        for stream in self._heard_by.get(dialler, {}).values():
            if stream.far.lives:
                stream.far.keepalive.check(now)
        known = self.stream(dialler, listener)
        if known is not None:
            known.near.keepalive.check(now)
            known.send(there=True, action=lambda end: self._on_keepalive(known, end))
        elif other.process_runs and world.injector.reaches(dialler, listener) and self.chance.random() < 0.5:
            old = self._streams.get((dialler, listener))
            if old is not None:
                old.break_off()
            stream = self._streams[dialler, listener] = Stream(world, self.chance, server, other)
            self._heard_by.setdefault(listener, {})[dialler] = stream
            server.at_once(server.put, PeerConnected(peer=listener))

    @staticmethod
    def _on_keepalive(stream: Stream, end: _End) -> None:
        end.on_keepalive()
        stream.send(there=False, action=_End.on_keepalive)

    def attach(self, server: Server) -> None:
        """Report the open streams to a node that has just started in a process that was already running."""
        for dialler, listener in self._streams:
            if dialler == server.id and self.stream(dialler, listener) is not None:
                server.at_once(server.put, PeerConnected(peer=listener))

    def offer(self, leader: Server, peer: str, term: int, last_entry: EntryId, number: int) -> None:
        stream = self.stream(leader.id, peer)
        if stream is not None:
            stream.send(
                there=True,
                action=lambda end: end.put(
                    QuiesceOffer(
                        sender=leader.id, term=term, last_entry=last_entry, number=number, keepalive=end.keepalive
                    )
                ),
            )

    def answer(self, follower: Server, leader: str, number: int, quiescent: bool) -> None:
        stream = self._streams.get((leader, follower.id))
        if stream is not None and stream.far.lives:
            note = QuiesceAnswer(sender=follower.id, number=number, quiescent=quiescent)
            stream.send(there=False, action=lambda end: end.put(note))

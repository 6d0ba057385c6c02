"""What leads to one member and brings its replies. Messages are a kind and bytes, whatever carries them.

Messages to a stream that is not up are dropped: Raft sends again. So nothing here waits, and nothing piles up.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from typing import Any, Protocol

from geraft.calls.requests import Call
from geraft.common.logs import Logger
from geraft.config import Config
from geraft.pb import geraft_pb2 as pb
from geraft.threads.native import monotonic, native_lock
from geraft.transport import failures
from geraft.transport.call_client import Returned
from geraft.transport.dialer import LazyChannel
from geraft.transport.grpc_mode import GrpcMode, Outbox, Outlet, sleep
from geraft.transport.keepalive import KeepAlive
from geraft.transport.lazy_grpc import grpc
from geraft.transport.opening import HEADER_KEY, wait_until_up
from geraft.transport.wire import BadMessage

log = Logger(__name__)

OPENING_COUNT_MAX = 8
"""Messages kept for a stream that is being opened."""
OPENING_SECONDS = 1.0
"""After which a stream that is still being opened takes no more messages."""
WAITING_COUNT_MAX = 4096
"""Messages that wait on one stream."""
WANTED_SECONDS = 3.0
"""A stream over which nobody tried to send for so long is not reopened."""
RETRY_SECONDS = 0.05
RETRY_SECONDS_MAX = 0.5
"""Pause before a broken stream is opened again; doubles while it breaks at once."""


class Connection(Protocol):
    """All that leads to one member: streams of its own, or a share of those that lead to its process.

    For any thread, and nothing blocks; but close is called where gRPC may be used.
    """

    @property
    def channel(self) -> LazyChannel:
        """For calls that are no part of a stream."""

    @property
    def up(self) -> bool:
        """Whether appends get through."""

    @property
    def stands(self) -> bool:
        """Whether anything of it is up."""

    @property
    def message_bytes_max(self) -> int:
        """The size of a message that the member takes, as far as we know."""

    @property
    def keepalive(self) -> KeepAlive | None:
        """The keep-alive of the member's process, where there is one and it is felt."""

    @property
    def unanswered(self) -> int:
        """Callers' calls that were forwarded and have no answer yet, as far as it matters to who closes it."""

    def put(self, kind: int, encoded: bytes) -> None:
        """Send a message of that pb.ItemKind; may be lost."""

    def forward(self, calls: list[Call], returned: Returned) -> None:
        """Send callers' calls; each is answered, or returned."""

    def tune(self, config: Config) -> None: ...

    def close(self) -> None: ...


class Link(Protocol):
    """Whom a connection serves (peer.PeerLink): it is told how things stand, and gets the replies."""

    peer: str
    address: str

    def header(self) -> bytes:
        """What a stream is opened with: who we are and whom we mean."""

    def connected(self, carrier: str = "grpc") -> None:
        """Appends get through from now on. carrier: grpc, or frames."""

    def disconnected(self, reason: str) -> None: ...

    def failed(self, error: Any) -> None: ...

    def told(self, failure: pb.Failure) -> str:
        """The member has ended a stream for that; in words."""

    def not_heard(self, sentence: str, *, passing: bool = False) -> None: ...

    def take(self, kind: int, record: Any) -> None:
        """A reply. Raises BadMessage."""

    def take_encoded(self, kind: int, encoded: bytes) -> None:
        """A reply. Raises BadMessage."""

    def ask(self, method: str, encoded: bytes, kind: int | None) -> None:
        """Send a request by a call of its own. kind: of the reply; None if it says nothing."""


class StreamOwner(Protocol):
    """What a stream needs of whom it belongs to."""

    peer: str
    mode: GrpcMode
    message_bytes_max: int

    @property
    def channel(self) -> LazyChannel: ...

    def connected(self) -> None: ...

    def disconnected(self, reason: str) -> None: ...

    def failed(self, error: Any) -> None: ...


class KeptStream(ABC):
    """A stream to a peer: opened at its first message, and again when it broke while there is something to send.

    newest_waits: whether the newest message is kept for when it is up. reports: whether the link is told how it stands.
    opening_count_max: messages kept for it while it is being opened, waiting_count_max: while it is open.
    """

    retry_seconds_max = RETRY_SECONDS_MAX

    def __init__(
        self,
        link: StreamOwner,
        what: str,
        *,
        bytes_max: int,
        newest_waits: bool,
        reports: bool,
        opening_count_max: int = OPENING_COUNT_MAX,
        waiting_count_max: int = WAITING_COUNT_MAX,
    ) -> None:
        """what: it is, for the log."""
        self._opening_count_max = opening_count_max
        self._waiting_count_max = waiting_count_max
        self._link = link
        self._what = what
        self.bytes_max = bytes_max
        self._newest_waits = newest_waits
        self._reports = reports
        self._lock = native_lock()
        self._running = False
        self._closed = False
        self._outbox: Any = None
        self._up = False
        self._opened_at = 0.0
        self._wanted_at = 0.0
        self._newest: tuple[Any, int] | None = None

    @abstractmethod
    def _new_outbox(self) -> Outlet:
        """For what is to leave on the stream once it is up."""

    @abstractmethod
    def _begin_to_run(self) -> None:
        """Have _run called where it may block."""

    @abstractmethod
    def _carry(self, outbox: Any) -> str:
        """Open the stream, call _is_up once the peer has taken it, and read its replies until it ends: why it did."""

    @abstractmethod
    def _cut(self) -> None:
        """End what carries the stream just now, if anything does. Where close may be called."""

    @property
    def up(self) -> bool:
        return self._up

    def put(self, item: Any, size_bytes: int) -> None:
        """Send it if the stream is up or about to be; open the stream if it isn't. Any thread."""
        self.open()
        if not self._put(item, size_bytes, self._wanted_at) and self._newest_waits:
            self._newest = item, size_bytes

    def open(self) -> None:
        """Open the stream if it isn't. Any thread."""
        self._wanted_at = monotonic()
        if not self._running:
            self._start()

    def leave(self) -> None:
        """Open it no more when it breaks, until there is something to send. Any thread."""
        self._wanted_at = -WANTED_SECONDS

    def _put(self, item: Any, size_bytes: int, now: float) -> bool:
        """False if it is dropped because the stream is not up, nor about to be."""
        outbox = self._outbox
        if outbox is None or (
            not self._up
            and (outbox.waiting_count >= self._opening_count_max or now - self._opened_at > OPENING_SECONDS)
        ):
            return False
        waiting = outbox.waiting_count
        if not waiting or (waiting < self._waiting_count_max and outbox.waiting_bytes + size_bytes <= self.bytes_max):
            outbox.put(item, size_bytes)
        return True

    def _start(self) -> None:
        with self._lock:
            if self._running or self._closed:
                return
            self._running = True
            self._opened_at = monotonic()
            self._outbox = self._new_outbox()  # at once, so that the first message waits in it
        self._begin_to_run()

    def close(self) -> None:
        """End the stream for good. Where gRPC may be used."""
        self._closed = True
        outbox = self._outbox
        if outbox is not None:
            outbox.close()
        self._cut()

    def _run(self) -> None:
        pause = RETRY_SECONDS
        try:
            while not self._closed and self._wanted:
                started = monotonic()
                was_up = self._attempt()
                if was_up and monotonic() - started > 1.0:
                    pause = RETRY_SECONDS
                if not self._closed:
                    sleep(pause)
                    pause = min(2 * pause, self.retry_seconds_max)
        finally:
            with self._lock:
                self._running = False

    def _attempt(self) -> bool:
        """Open the stream and read its replies until it breaks. True if it was up."""
        link = self._link
        outbox = self._outbox
        if outbox is None:
            self._opened_at = monotonic()
            outbox = self._outbox = self._new_outbox()
        reason = ""
        try:
            reason = self._carry(outbox)
        except grpc.RpcError as error:
            reason = failures.reason_of(error)
            link.failed(error)
        except BadMessage as error:
            reason = f"the peer sent something that is no reply: {error}"
        except Exception as error:
            if not self._closed:
                log.exception("the stream %s to %s failed", self._what, link.peer)
            reason = str(error)
        finally:
            was_up, self._up = self._up, False
            self._outbox = None
            outbox.close()
            if was_up:
                self._went_down(reason)
        return was_up

    def _is_up(self, outbox: Any) -> None:
        self._up = True
        newest, self._newest = self._newest, None
        if newest is not None:
            outbox.put(*newest)
        self._came_up(outbox)

    @property
    def _wanted(self) -> bool:
        """Whether it is to be opened again when it broke."""
        return bool(monotonic() - self._wanted_at < WANTED_SECONDS)

    def _came_up(self, outbox: Any) -> None:
        if self._reports:
            self._link.connected()

    def _went_down(self, reason: str) -> None:
        if self._reports:
            self._link.disconnected(reason)


class PeerStream(KeptStream):
    """One over gRPC. method: that takes it. header: what it is opened with. options: those of a KeptStream."""

    def __init__(
        self,
        link: StreamOwner,
        method: str,
        on_reply: Callable[[bytes], None],
        *,
        header: Callable[[], bytes] | None = None,
        **options: Any,
    ) -> None:
        super().__init__(link, method, **options)
        self._header = header
        self._on_reply = on_reply
        self._rpc: Any = None

    def _new_outbox(self) -> Outlet:
        return self._link.mode.outbox()

    def _begin_to_run(self) -> None:
        self._link.mode.spawn(self._run, name=f"geraft stream to {self._link.peer}")

    def _carry(self, outbox: Any) -> str:
        link = self._link
        try:
            # Waits for the connection without a limit; the requests wait in the outbox meanwhile.
            open_stream: Any = link.channel.get().stream_stream(self._what)
            metadata = ((HEADER_KEY, self._header()),) if self._header is not None else ()
            rpc = self._rpc = open_stream(self._requests(outbox), metadata=metadata, wait_for_ready=True)
            if self._closed:
                rpc.cancel()
            if bytes_max := wait_until_up(rpc):
                link.message_bytes_max = bytes_max
                self._is_up(outbox)
            for encoded in rpc:
                self._on_reply(encoded)
            return "the peer ended the stream"
        except Exception:
            self._cut()
            raise
        finally:
            self._rpc = None

    def _cut(self) -> None:
        rpc = self._rpc
        if rpc is not None:
            rpc.cancel()

    def _requests(self, outbox: Outbox) -> Iterator[bytes]:
        """What leaves, out of what waits."""
        return iter(outbox)

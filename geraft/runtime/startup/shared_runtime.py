"""SharedRuntime: the hub, threads, server and connections to other processes that the nodes of a RaftHost share."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

import gevent
from gevent import monkey

from geraft.common.logs import Logger
from geraft.config import Config
from geraft.errors import GeraftError, NodeForked, NodeStopped
from geraft.runtime.loop.ticker import SharedTicker
from geraft.security.tls import Tls
from geraft.storage.base import RaftStorage
from geraft.threads.backends import NATIVE_THREADS, ThreadBackend, user_code_backend
from geraft.threads.hub import HubThread, acquire_hub, release_hub
from geraft.threads.native import fork_generation, monotonic, native_ident, native_rlock
from geraft.threads.pool import ThreadPool
from geraft.threads.stalls import Stall, WatchedHub, stall_detector
from geraft.threads.uwsgi import check_threads_enabled
from geraft.transport.members.multiplexer import Multiplexer
from geraft.transport.protocol.grpc_mode import mode_for
from geraft.transport.serving.http_server import HttpServer, WsgiApplication
from geraft.transport.serving.server import HostedHandler, HostedServer, RaftServer

log = Logger(__name__)


class SharedRuntime:
    """The resources that the nodes of a RaftHost share. It starts before the nodes, and stops after them.

    storage_pool: threads for the log stores. app_pool: threads for the apps and the receivers of signals.
    quiesce_after_seconds: how long a group is idle before it quiesces; 0 for never.
    """

    def __init__(
        self,
        listen: str,
        config: Config,
        *,
        dial: Mapping[str, str] | None = None,
        tls: Tls | None = None,
        insecure: bool = False,
        hosted_handler: HostedHandler | None = None,
        pages: WsgiApplication | None = None,
        storage_threads_max: int,
        app_threads_max: int,
        quiesce_after_seconds: float,
    ) -> None:
        self.config = config
        self.dial = dict(dial or {})
        self._tls = tls
        self._insecure = insecure
        self.quiesce_after_seconds = quiesce_after_seconds
        self.storage_pool = ThreadPool("geraft log writers", storage_threads_max)
        self.app_pool = ThreadPool("geraft apps", app_threads_max)
        self.threads: ThreadBackend = NATIVE_THREADS  # on which user code runs
        self._listen = listen
        self._hosted_handler = hosted_handler
        self.has_own_server = hosted_handler is None
        self._pages = pages
        self._lock = native_rlock()
        self._generation = fork_generation()
        self._hub: HubThread | None = None
        self._multiplexer: Multiplexer | None = None
        self._server: RaftServer | HostedServer | None = None
        self.ticker = SharedTicker(config.heartbeat_interval_seconds / 2)
        self.has_logged_loopback = False
        """Whether a node has logged that the host listens only on loopback."""
        self.stall_listeners: set[Callable[[Stall], None]] = set()
        """Callbacks of the running nodes for stalls of the hub or the process."""
        self._greenlets: list[gevent.Greenlet[[], None]] = []
        self._state = "was not started"

    def pool_of(self, storage: RaftStorage) -> ThreadPool:
        """The pool for the threads of this log store."""
        return self.storage_pool if storage.native or not monkey.is_module_patched("threading") else self.app_pool

    def start(self, timeout_seconds: float, groups: Iterable[str] = ()) -> None:
        """Start the shared resources and listen.

        Raises AddressInUse, ConfigError or GrpcHubTaken, after releasing everything again.
        """
        with self._lock:
            if self._state != "was not started":
                raise NodeStopped(f"the host {self._state}: a host can be started only once; make a new RaftHost")
            self._state = "is starting"
            self._generation = fork_generation()
        try:
            self.threads = user_code_backend()
            self.app_pool.use_backend(self.threads)
            check_threads_enabled()
            hub = self._hub = acquire_hub()
            mode = mode_for(hub)
            multiplexer = self._multiplexer = Multiplexer(
                hub, self.config, self._tls, hosted=self._hosted_handler is not None
            )
            multiplexer.health.declare(groups)
            if self._hosted_handler is None:
                self._server = RaftServer(
                    multiplexer.handlers,
                    mode,
                    self._listen,
                    self.config,
                    multiplexer.server_limits.slots_max,
                    hub=hub,
                    http=HttpServer(multiplexer.health, multiplexer.authorizer, self._pages, self.threads.start).serve,
                    tls=self._tls,
                    authorizer=multiplexer.authorizer,
                    insecure=self._insecure,
                )
            else:
                guarded = [multiplexer.authorizer.guard(handler) for handler in multiplexer.handlers()]
                self._server = HostedServer(self._hosted_handler, guarded, mode, self._listen, self.config, self._tls)
            self._server.start()
            multiplexer.address = self._server.address
            hub.call(self._begin, timeout_seconds=timeout_seconds)
            self._state = "runs"
        except BaseException:
            self._state = "failed"
            self._release(5.0)
            raise

    def _begin(self) -> None:
        """Start the greenlets. On the hub."""
        assert self._multiplexer is not None
        self.ticker.pulse = pulse = WatchedHub(
            native_ident(), self._stalled, self.threads, self.config.acceptable_pause_seconds
        )
        stall_detector.add(pulse)
        self._greenlets = [gevent.spawn(self._multiplexer.run), gevent.spawn(self.ticker.run)]
        self._multiplexer.health.update({"": True})

    def _stalled(self, stall: Stall) -> None:
        """Report a stall to all nodes. On the stall detector's thread."""
        for tell in list(self.stall_listeners):
            tell(stall)

    @property
    def running(self) -> bool:
        return self._state == "runs" and self._generation == fork_generation()

    @property
    def state(self) -> str:
        """The state of the host, as text that follows "the host" in a message."""
        return self._state

    def check(self) -> None:
        """Raise NodeStopped if the host is not running, or NodeForked in a forked child."""
        if self._generation != fork_generation() and self._state != "was not started":
            raise NodeForked(
                "this host was started before a fork and does not run in the child: start a new RaftHost in the child"
            )
        if self._state != "runs":
            raise NodeStopped(f"the host {self._state}: start it before its nodes")

    @property
    def hub(self) -> HubThread:
        self.check()
        assert self._hub is not None
        return self._hub

    @property
    def multiplexer(self) -> Multiplexer:
        self.check()
        assert self._multiplexer is not None
        return self._multiplexer

    @property
    def address(self) -> str:
        return self._server.address if self._server is not None and self._server.address else self._listen

    def expect_group(self, group: str) -> None:
        """Make the readiness of the running host depend on the group, if it was declared."""
        if self.running and self._multiplexer is not None:
            self._multiplexer.health.expect([group])

    def release_group(self, group: str) -> None:
        """Make the readiness of the running host independent of the group."""
        if self.running and self._multiplexer is not None:
            self._multiplexer.health.release(group)

    def report_unhealthy(self) -> None:
        """Make the health service report that the host is not serving. Call this before anything stops."""
        if self._multiplexer is not None:
            self._multiplexer.health.update({"": False})

    def stop(self, timeout_seconds: float) -> None:
        """Release everything, after the nodes have stopped. Takes about timeout_seconds at most; may be repeated."""
        with self._lock:
            if self._state != "runs" or self._generation != fork_generation():
                return
            self._state = "was stopped"
        self._release(timeout_seconds)

    def _release(self, timeout_seconds: float) -> None:
        deadline = monotonic() + timeout_seconds
        quarter_seconds = timeout_seconds / 4
        hub, multiplexer, server = self._hub, self._multiplexer, self._server
        if self.ticker.pulse is not None:
            stall_detector.discard(self.ticker.pulse)
        steps: list[Callable[[], object]] = []
        if hub is not None:
            steps.append(lambda: hub.call(gevent.killall, self._greenlets, timeout_seconds=quarter_seconds))
        if hub is not None and multiplexer is not None:
            steps.append(multiplexer.health.end)
            steps.append(lambda: mode_for(hub).call(multiplexer.close, timeout_seconds=quarter_seconds))
        if server is not None:
            steps.append(lambda: server.stop(min(0.5, quarter_seconds), 2 * quarter_seconds))
        for step in steps:
            try:
                step()
            except GeraftError as error:  # the next steps must run in any case, or peers take this process for alive
                log.warning("the host did not stop in time: %s", error)
        self.storage_pool.end_soon()
        self.app_pool.end_soon()
        if hub is not None:
            release_hub(hub, max(deadline - monotonic(), 0.1))

"""Cluster: real `geraft serve` processes on loopback, which a test can kill, pause and restart.

    with Cluster(tmp_path) as cluster, cluster.client() as client:
        client.apply(put("key", b"value"))
        cluster.kill(cluster.leader())
        assert decode_value(client.read(get("key"), timeout_seconds=20)) == b"value"

The network of a LinkedCluster can be cut, slowed and broken; a NamespacedCluster can lose packets.
"""

from __future__ import annotations

import os
import select
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from types import TracebackType
from typing import IO, Self

import geraft
from geraft.client import Client
from geraft.common.platform import stands_still
from geraft.common.time_limits import DefaultSeconds, call_limit, time_limits
from geraft.errors import GeraftError
from geraft.kv import put
from geraft.runtime.reports.status import NodeStatus
from geraft.security.secret import FILE_VARIABLE, VARIABLE
from geraft.testing import fork_server
from geraft.testing.certificates import Certificates
from geraft.testing.fork_server import ForkedProcess, start_forked
from geraft.testing.links import Links
from geraft.testing.namespaces import Namespaces
from geraft.testing.ports import free_addresses as free_addresses
from geraft.testing.ports import is_taken

PATIENT = ("--set", "acceptable_pause_seconds=3")
"""Options of `geraft serve` that make the cluster tolerate short pauses of a node. Use them in tests that are not about
elections, because a node on a busy machine may stall for two seconds.

These options do not extend the time limits of leadership transfers, membership changes and votes, which still use the
election timeout.
"""

START_TIMEOUT_SECONDS = 60.0
STOP_TIMEOUT_SECONDS = 60.0
STATUS_TIMEOUT_SECONDS = 2.0
"""Minimum timeout of one status request."""
WAIT_SECONDS = DefaultSeconds(30.0)
STATUS_SECONDS = DefaultSeconds(15.0)
CLIENT_SECONDS = DefaultSeconds(10.0)
"""Default of timeout_seconds for the clients of a Cluster. The fixture patient_limits increases it."""


def wait_until[T](what: str, condition: Callable[[], T], timeout_seconds: float = WAIT_SECONDS) -> T:
    """Block until condition() is true, and return its result. Raises AssertionError with `what` on timeout.

    A GeraftError raised by the condition counts as "not yet".
    """
    timeout_seconds = call_limit(timeout_seconds)
    deadline = time.monotonic() + timeout_seconds
    last: object = None
    pause = 0.001
    while True:
        try:
            last = found = condition()
            if found:
                return found
        except GeraftError as error:
            last = error
        if time.monotonic() > deadline:
            raise AssertionError(f"condition not met within {timeout_seconds} s: {what}; last result: {last!r}")
        time.sleep(pause)
        pause = min(2 * pause, 0.1)  # leave processor time to the process that is waited for


def write_surely(client: Client, key: str, value: bytes, timeout_seconds: float = WAIT_SECONDS) -> None:
    """Write the value under the key, and retry while the outcome is unknown. Writing it twice does no harm."""

    def written() -> bool:
        client.apply(put(key, value), timeout_seconds=call_limit(timeout_seconds))
        return True

    wait_until(f"{key} to be written", written, timeout_seconds)


class DidNotStart(Exception):
    """A node ended before it was ready; the message is the last line of its log."""


class NodeProcess:
    """A `geraft serve` process. It exits when its stdin closes, so it never outlives the current process."""

    def __init__(
        self,
        node_id: str,
        arguments: Iterable[str],
        log_path: Path,
        *,
        patched: bool = False,
        prefix: Iterable[str] = (),
        may_fork: bool = True,
    ) -> None:
        """Prepare the process without starting it.

        patched: run the node with the standard library monkey-patched by gevent, like a web server on gevent.
        prefix: a wrapper command, such as nsenter. It must exec the rest of its arguments, so that the process id stays
        the same.
        may_fork: start the process from a fork server if the system supports that. A forked process starts much faster.
        """
        self.id = node_id
        self.log_path = log_path
        self.paused = False
        prefix = list(prefix)
        self.arguments = list(arguments)
        """Arguments of `geraft serve` for the next start."""
        module = ["-m", "gevent.monkey", "--module", "geraft"] if patched else ["-m", "geraft"]
        self.environment: dict[str, str] = {}
        """Environment variables for the next start, in addition to those of the current process."""
        self._interpreter = [*prefix, sys.executable, *module]
        self._may_be_forked = may_fork and fork_server.POSSIBLE and not prefix
        self._modules = fork_server.PATCHED if patched else fork_server.MODULES
        self._process: subprocess.Popen[str] | ForkedProcess | None = None

    @property
    def pid(self) -> int:
        assert self._process is not None, f"{self.id} was not started"
        return self._process.pid

    @property
    def running(self) -> bool:
        return self._process is not None and self._process.poll() is None

    def read_log(self) -> str:
        """Return the whole log output so far."""
        return self.log_path.read_text(errors="replace") if self.log_path.exists() else ""

    def start(self) -> None:
        """Start the process and return at once."""
        assert not self.running, f"{self.id} runs already"
        root = Path(geraft.__file__).resolve().parent.parent
        is_installed = root.name in ("site-packages", "dist-packages")  # these must not precede the standard library
        source = "" if is_installed else str(root)
        path = os.pathsep.join(filter(None, [source, os.environ.get("PYTHONPATH", "")]))
        environment = {**os.environ, **self.environment, "PYTHONPATH": path}
        command = ["serve", "--until-stdin-closes", *self.arguments]
        log: IO[str]
        with self.log_path.open("a") as log:
            if self._may_be_forked:
                self._process = start_forked(command, environment, log.fileno(), modules=self._modules)
            else:
                self._process = subprocess.Popen(
                    [*self._interpreter, *command],
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    stderr=log,
                    text=True,
                    env=environment,
                )

    def wait_until_ready(self, meanwhile: Callable[[], None] | None = None) -> None:
        """Block until the node takes part in the cluster. Raises DidNotStart if its process ends first.

        meanwhile: a function that is called 20 times a second during the wait.
        """
        assert self._process is not None and self._process.stdout is not None
        while meanwhile is not None and not select.select([self._process.stdout], [], [], 0.05)[0]:
            meanwhile()
        select.select([self._process.stdout], [], [], START_TIMEOUT_SECONDS)
        if self._process.poll() is not None or not self._process.stdout.readline():
            self.kill()
            lines = self.read_log().strip().splitlines()
            raise DidNotStart(f"{self.id}: {lines[-1] if lines else 'it printed no error'}")

    def kill(self) -> None:
        """Send SIGKILL, as if the machine had failed. May be called again."""
        if self._process is not None:
            self._process.kill()
            self._end(STOP_TIMEOUT_SECONDS)

    def terminate(self) -> None:
        """Send SIGTERM: the node hands leadership over and stops. Returns at once."""
        self.resume()
        if self._process is not None and self.running:
            self._process.terminate()

    def wait_until_ended(self, timeout_seconds: float = STOP_TIMEOUT_SECONDS) -> int:
        """Block until the process has ended, and return its exit code. Raises subprocess.TimeoutExpired."""
        assert self._process is not None
        return self._end(timeout_seconds)

    def pause(self) -> None:
        """Send SIGSTOP, and block until all threads have stopped. A thread stops only when it is next scheduled."""
        os.kill(self.pid, signal.SIGSTOP)
        self.paused = True
        wait_until(f"{self.pid} stands still", lambda: stands_still(self.pid))

    def resume(self) -> None:
        """Send SIGCONT if the process was paused."""
        if self.paused and self.running:
            os.kill(self.pid, signal.SIGCONT)
        self.paused = False

    @contextmanager
    def halted(self) -> Iterator[None]:
        """Pause the process for the duration of the block."""
        self.pause()
        try:
            yield
        finally:
            self.resume()

    def _end(self, timeout_seconds: float) -> int:
        assert self._process is not None
        code = self._process.wait(timeout_seconds)
        self.paused = False
        for pipe in (self._process.stdin, self._process.stdout):
            if pipe is not None:
                pipe.close()
        return code


def _environment_with(secret: str | None) -> dict[str, str]:
    """Return environment variables that make a node use this secret instead of the secret of the current process."""
    return {} if secret is None else {VARIABLE: secret, FILE_VARIABLE: ""}


class Cluster:
    """A cluster of key-value nodes n1, n2, ... in separate processes.

    As a context manager, it starts the nodes on entry and always stops them on exit.

    directory: the directory in which the nodes keep their data and logs.
    members: the address of each member, by id. The default is `size` free addresses.
    listen: the address on which a node listens, by id. It is needed if the node's member address is that of a proxy.
    options: additional arguments of `geraft serve` for all nodes.
    options_of: a function that returns additional arguments for a single node.
    patched: how many nodes run in a process monkey-patched by gevent. The last nodes of the cluster are chosen.
    prefix_of: a function that returns a wrapper command for a node. The command must exec the rest of its arguments.
    certificates: the issuer of credentials for nodes and clients. Passing it turns on TLS for all connections.
    secret: the secret that nodes and clients use instead of certificates. The default is GERAFT_SECRET.
    """

    def __init__(
        self,
        directory: Path,
        size: int = 3,
        *,
        members: Mapping[str, str] | None = None,
        listen: Mapping[str, str] | None = None,
        options: Iterable[str] = (),
        options_of: Callable[[str], Iterable[str]] = lambda node: (),
        patched: int = 0,
        prefix_of: Callable[[str], Iterable[str]] = lambda node: (),
        certificates: Certificates | None = None,
        secret: str | None = None,
    ) -> None:
        self._secret = secret
        self._certificates = certificates
        self.directory = directory
        self.nodes: dict[str, NodeProcess] = {}
        self.members: dict[str, str] = {}
        self._options = list(options)
        self._options_of = options_of
        self._patched = patched
        self._prefix_of = prefix_of
        self._own_arguments: dict[str, list[str]] = {}
        self._listen = dict(listen or {})
        self._addresses_are_ours = members is None
        self._size = size
        self._observer: Client | None = None
        self._set_members(members)

    def _set_members(self, members: Mapping[str, str] | None) -> None:
        if members is None:
            members = {f"n{number}": address for number, address in enumerate(free_addresses(self._size), start=1)}
        self.members = dict(members)
        bootstrap = ",".join(f"{node}={address}" for node, address in self.members.items())
        for node in self.members:
            own = ["--id", node, "--listen", self.address(node), "--data-dir", str(self.data(node))]
            own += ["--log-level", "info", *self._credentials_of(node), *self._options, *self._options_of(node)]
            self._own_arguments[node] = own
            patched = node in list(self.members)[len(self.members) - self._patched :]
            arguments = [*own, "--bootstrap", bootstrap]
            self.nodes[node] = NodeProcess(
                node,
                arguments,
                self.directory / f"{node}.log",
                patched=patched,
                prefix=self._prefix_of(node),
            )
            self.nodes[node].environment = _environment_with(self._secret)

    def address(self, node: str) -> str:
        """Return the address on which the node listens."""
        return self._listen.get(node, self.members[node])

    def data(self, node: str) -> Path:
        """Return the node's data directory."""
        return self.directory / node

    def _credentials_of(self, node: str) -> list[str]:
        return ["--tls-dir", self._certificates.member(node)] if self._certificates is not None else []

    @property
    def credentials(self) -> str | None:
        """Directory of an admin's credentials; None without TLS."""
        return self._certificates.client("admin") if self._certificates is not None else None

    def set_secret(self, secret: str) -> None:
        """Use this secret for new clients, and for each node from its next start on."""
        self._secret = secret
        for node in self.nodes.values():
            node.environment.update(_environment_with(secret))
        self._close_observer()

    # Life

    def start(self, *nodes: str) -> None:
        """Start these nodes, by default all, and block until each is ready. Raises DidNotStart.

        If another process has taken one of the chosen addresses, the first start is repeated with other addresses.
        """
        first = not any(self.data(node).exists() for node in self.members)
        for attempt in range(5):
            wanted = [self.nodes[node] for node in nodes or self.members]
            for node in wanted:
                node.start()
            try:
                for node in wanted:
                    node.wait_until_ready()
            except DidNotStart:
                # The failed node has ended, so only another process can hold its address.
                if not (first and self._addresses_are_ours and attempt < 4 and is_taken(self.address(node.id))):
                    raise
                for node in wanted:
                    node.kill()
                    shutil.rmtree(self.data(node.id), ignore_errors=True)
                self._set_members(None)
            else:
                return

    def add(self, node: str, *, join: Iterable[str] = (), address: str = "", options: Iterable[str] = ()) -> None:
        """Start one more node, and block until the cluster has admitted it. Raises DidNotStart.

        The node has an empty log store unless it ran before.

        join: the ids of the nodes to join through, by default all.
        options: additional arguments of `geraft serve`, such as --learner.
        """
        seeds = [self.address(seed) for seed in join or self.members if seed != node]
        self.members[node] = address or self.members.get(node) or free_addresses(1)[0]
        arguments = ["--id", node, "--join", ",".join(seeds), "--listen", self.address(node)]
        arguments += ["--data-dir", str(self.data(node)), "--log-level", "info", *self._credentials_of(node)]
        arguments += [*self._options, *options]
        self.nodes[node] = NodeProcess(node, arguments, self.directory / f"{node}.log")
        self.nodes[node].environment = _environment_with(self._secret)
        self.nodes[node].start()
        self.nodes[node].wait_until_ready()

    def forget(self, node: str) -> None:
        """Kill the node, delete its data and remove it from `members`."""
        self.kill(node)
        del self.nodes[node], self.members[node]
        shutil.rmtree(self.data(node), ignore_errors=True)

    def stop(self) -> None:
        """End all running nodes by SIGTERM, and by SIGKILL if they don't stop in time. May be called again."""
        running = [node for node in self.nodes.values() if node.running]
        for node in running:
            node.terminate()
        for node in running:
            try:
                node.wait_until_ended()
            except subprocess.TimeoutExpired:
                node.kill()
        self._close_observer()

    def _close_observer(self) -> None:
        if self._observer is not None:
            self._observer.close()
            self._observer = None

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.stop()

    # Faults and restarts

    def kill(self, node: str) -> None:
        """Send SIGKILL, as if the machine had failed."""
        self.nodes[node].kill()

    def pause(self, node: str) -> None:
        """Send SIGSTOP: the node is suspended, and its connections stay open."""
        self.nodes[node].pause()

    def resume(self, node: str) -> None:
        """Let a paused node continue."""
        self.nodes[node].resume()

    def restart(self, node: str) -> None:
        """Kill the node if it runs, and start it again with its data."""
        self.kill(node)
        self.start(node)

    def heal(self, timeout_seconds: float = 60.0) -> str:
        """Resume or start all nodes, block until they hold the same log, and return the leader."""
        for node in self.nodes.values():
            node.resume()
        dead = [node.id for node in self.nodes.values() if not node.running]
        if dead:
            self.start(*dead)
        self.wait_until_even(timeout_seconds=timeout_seconds)
        return self.leader()

    def replace(self, node: str) -> None:
        """Start the node with an empty log store and let it join the cluster. The node must be down and no longer be a
        member."""
        process = self.nodes[node]
        assert not process.running, f"{node} runs"
        shutil.rmtree(self.data(node))
        seeds = ",".join(address for other, address in self.members.items() if other != node)
        process.arguments = [*self._own_arguments[node], "--join", seeds, "--advertise", self.members[node]]
        self.start(node)

    # Clients and status

    def client(self, timeout_seconds: float = CLIENT_SECONDS) -> Client:
        """Return a client of the cluster; the caller closes it."""
        return Client(
            [self.address(node) for node in self.members], timeout_seconds, secret=self._secret, tls=self.credentials
        )

    def status(self, node: str, timeout_seconds: float = STATUS_SECONDS) -> NodeStatus:
        """Return the node's status. Raises Unreachable or ReadTimeout.

        A failed status request is retried if the node is still running, because the node may stall for a while on a
        slow machine.
        """
        deadline = time.monotonic() + call_limit(timeout_seconds)
        while True:
            try:
                return self._ask(node)
            except GeraftError:
                process = self.nodes[node]
                if not process.running or process.paused or time.monotonic() > deadline:
                    raise
            time.sleep(0.05)

    def statuses(self) -> dict[str, NodeStatus]:
        """Return the status of each running node that answers."""
        found = {}
        for node in self.nodes.values():
            if node.running and not node.paused:
                try:
                    found[node.id] = self._ask(node.id)
                except GeraftError:
                    pass
        return found

    def _ask(self, node: str) -> NodeStatus:
        if self._observer is None:
            self._observer = self.client()
        return self._observer.status(self.address(node), max(STATUS_TIMEOUT_SECONDS, time_limits.client_poll_seconds))

    def leader(self, timeout_seconds: float = WAIT_SECONDS, *, other_than: str = "") -> str:
        """Block until the node that leads in the latest term answers calls, and return its id."""

        def leading() -> str:
            statuses = self.statuses()
            leaders = [status for status in statuses.values() if status.role == "leader" and status.id != other_than]
            latest = max((status.term for status in statuses.values()), default=0)
            return next((leader.id for leader in leaders if leader.term == latest), "")

        return wait_until(f"a leader other than {other_than!r}", leading, timeout_seconds)

    def wait_until_even(self, *nodes: str, timeout_seconds: float = 60.0) -> None:
        """Block until these nodes, by default all, have applied the same log to its end."""
        names = nodes or tuple(self.members)

        def even() -> bool:
            statuses = [self.status(node) for node in names]
            ends = {(status.last_log_index, status.last_applied, status.leader_id) for status in statuses}
            return len(ends) == 1 and all(end == applied and leader for end, applied, leader in ends)

        wait_until(f"{', '.join(names)} hold the same log", even, timeout_seconds)


OUTSIDE = "outside"
"""The name for all clients outside a LinkedCluster. Use it in place of a node id to name one end of a network link."""


class LinkedCluster(Cluster):
    """A Cluster whose traffic passes through TCP proxies (`links`), so that a test can disturb the network.

    Each node reaches each other node through a separate proxy. The addresses in the member list also lead to proxies.
    Clients outside the cluster (`OUTSIDE`) connect through those proxies. Only this object and the clients that it
    creates connect to the nodes directly.
    """

    def __init__(
        self,
        directory: Path,
        size: int = 3,
        *,
        options: Iterable[str] = (),
        options_of: Callable[[str], Iterable[str]] = lambda node: (),
        patched: int = 0,
        certificates: Certificates | None = None,
        secret: str | None = None,
    ) -> None:
        nodes = [f"n{number}" for number in range(1, size + 1)]
        listen = dict(zip(nodes, free_addresses(size), strict=True))
        self.links = Links()
        members = {node: self.links.add(OUTSIDE, node, listen[node]) for node in nodes}

        def all_options_of(node: str) -> list[str]:
            dial = [
                f"{members[other]}={self.links.add(node, other, listen[other])}" for other in nodes if other != node
            ]
            return [*(("--dial", ",".join(dial)) if dial else ()), *options_of(node)]

        super().__init__(
            directory,
            size,
            members=members,
            listen=listen,
            options=options,
            options_of=all_options_of,
            patched=patched,
            certificates=certificates,
            secret=secret,
        )

    def stop(self) -> None:
        super().stop()
        self.links.close()


class NamespacedCluster(Cluster):
    """Cluster with a network namespace for each node; `links` cuts connections between nodes, or between a node and the
    clients (`OUTSIDE`).

    This process must be alone in its network namespace (`unshare --net`). Raises NamespacesUnavailable.
    """

    def __init__(
        self,
        directory: Path,
        size: int = 3,
        *,
        options: Iterable[str] = (),
        options_of: Callable[[str], Iterable[str]] = lambda node: (),
        patched: int = 0,
        certificates: Certificates | None = None,
        secret: str | None = None,
    ) -> None:
        nodes = [f"n{number}" for number in range(1, size + 1)]
        self.links = Namespaces(nodes, OUTSIDE)
        super().__init__(
            directory,
            size,
            members={node: self.links.address(node) for node in nodes},
            options=options if certificates or secret else [*options, "--insecure"],  # a caller has no local user
            options_of=options_of,
            patched=patched,
            certificates=certificates,
            secret=secret,
            prefix_of=self.links.prefix,
        )

    def stop(self) -> None:
        super().stop()
        self.links.close()

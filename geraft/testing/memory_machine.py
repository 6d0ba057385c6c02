"""The cluster in memory for the tests of a site, which may run a SimpleRaftApp, a RaftApp or a DiskRaftApp."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from tempfile import TemporaryDirectory
from typing import Any, Self

from geraft.app import DiskRaftApp, LogTime, RaftApp
from geraft.calls.request_writes import record_write
from geraft.calls.requests import checked_consistency
from geraft.client.write_batches import check_command
from geraft.common.versions import FEATURE_LEVEL
from geraft.errors import AnswerLost, ConfigError, GeraftError, ReadFailed, Refused
from geraft.frameworks.site_store import is_state_machine
from geraft.objects.factory import open_empty
from geraft.runtime.reports.status import NodeStatus
from geraft.simple import SimpleRaftApp, to_raft_app
from geraft.testing.memory import BEGAN_AT, MemoryCluster


@contextmanager
def site_cluster(make: Any) -> Iterator[MemoryCluster[Any]]:
    """Yield an empty cluster in memory for the class or factory of a site. Raises ConfigError."""
    if not is_state_machine(make):
        yield MemoryCluster(make)
        return
    if not callable(make):
        raise ConfigError(
            f"a cluster in memory can't share the site's {type(make).__name__} with the real node: give the site a"
            " class, or a function that creates the state machine"
        )
    made = make()
    app = to_raft_app(made) if isinstance(made, SimpleRaftApp) else made
    with ExitStack() as stack:
        app.keep_beside(stack.enter_context(TemporaryDirectory(prefix="geraft-")))
        stack.callback(open_empty(app))
        stack.callback(app.install_snapshot, None)  # the files of a DiskRaftApp outlive the cluster
        yield _MachineCluster(lambda: app)


class _MachineCluster(MemoryCluster[Any]):
    """A MemoryCluster for a state machine of bytes. It undoes writes by a replay, as the app may make no snapshots.

    An exception of process_write other than Refused reaches the caller. A real node would retry the command instead.
    """

    def _start_app(self, make: Callable[[], Any]) -> None:
        self._machine: RaftApp = make()
        self._log: list[tuple[int, bytes | LogTime]] = [(0, LogTime(0.0, BEGAN_AT, 1))]
        self._replay()

    def object(self) -> _MemoryNode:
        return _MemoryNode(self)

    @contextmanager
    def rolled_back(self) -> Iterator[None]:
        length, seconds, unreachable = len(self._log), self.seconds, self.unreachable
        try:
            yield
        finally:
            with self._lock:
                del self._log[length:]
                self._replay()
                self.seconds, self.unreachable = seconds, unreachable

    def _apply_time(self, time: LogTime) -> None:
        self._append(time)

    def _apply_entries(self, command: bytes | None) -> bytes:
        answer = self._append(command or b"")
        reply = answer[0] if isinstance(answer, tuple) else answer
        if not isinstance(reply, bytes | bytearray | memoryview):
            raise AnswerLost(f"process_write must give bytes, not {type(reply).__name__}")
        return bytes(reply)

    def _process_read(self, request: bytes) -> bytes:
        with self._lock:
            try:
                return self._machine.process_read(request)
            except Exception as error:
                raise ReadFailed(f"process_read raised {error!r}") from error

    def _append(self, entry: bytes | LogTime) -> Any:
        self._log.append((self.index, entry))
        try:
            return self._run(self.index, entry)
        except Refused:
            raise
        except BaseException:
            self._log.pop()
            self._replay()
            raise

    def _replay(self) -> None:
        self._machine.install_snapshot(None)
        self._machine.feature_level_raised(FEATURE_LEVEL)
        for index, entry in self._log:
            with suppress(Refused):
                self._run(index, entry)

    def _run(self, index: int, entry: bytes | LogTime) -> Any:
        app: Any = self._machine
        answer = app.time_passed(entry, index) if isinstance(entry, LogTime) else app.process_write(entry, index)
        if isinstance(app, DiskRaftApp):
            app.commit({}, index)
        return answer


class _MemoryNode:
    """Takes the place of the OpenedNode in a site's views, and of its sessions."""

    def __init__(self, cluster: _MachineCluster) -> None:
        self._cluster = cluster

    def apply(self, command: bytes, timeout_seconds: float | None = None, *, wait_for_leader: bool = True) -> bytes:
        check_command(command)
        return record_write(lambda: self._cluster.apply(command))

    def commit(self, command: bytes, timeout_seconds: float | None = None, *, wait_for_leader: bool = True) -> int:
        with suppress(Refused):  # a refused command is committed too
            _MemoryNode.apply(self, command)
        return self._cluster.index

    def apply_many(self, commands: Iterable[bytes], timeout_seconds: float | None = None) -> list[bytes | GeraftError]:
        commands = list(commands)
        for command in commands:
            check_command(command)
        answers: list[bytes | GeraftError] = []
        for command in commands:
            try:
                answers.append(_MemoryNode.apply(self, command))
            except GeraftError as error:
                answers.append(error)
        return answers

    def read(
        self, request: bytes, consistency: Any = None, timeout_seconds: float | None = None, **options: Any
    ) -> bytes:
        if not isinstance(request, bytes):
            raise ConfigError(f"a request must be bytes, not {type(request).__name__}")
        checked_consistency(consistency, options.get("min_index", 0))
        return self._cluster.read(request)

    def read_index(self, timeout_seconds: float | None = None) -> int:
        return self._cluster.index

    def wait_until_applied(self, index: int, timeout_seconds: float | None = None) -> int:
        return self._cluster.index

    def status(self) -> NodeStatus:
        return self._cluster.status()

    def session(self) -> _MemoryNode:
        return _MemoryNode(self._cluster)

    def close(self) -> None:
        """Do nothing, as a session in memory holds no resources."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

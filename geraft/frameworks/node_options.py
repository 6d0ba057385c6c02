"""Applies the options of a site to the calls of its node, if the site's state machine is no replicated object.

Such a site has no proxy that could hold the options. Its views get the OpenedNode itself, which is also the sender of
the node's signals, so the options are bound to that object.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from types import SimpleNamespace
from typing import Any

from geraft.common.time_limits import CALL_SECONDS, call_limit
from geraft.errors import ConfigError, GeraftError
from geraft.web import Visits


def bind_options(
    node: Any, timeout_seconds: float | None, consistency: str, exactly_once: bool, visits: Visits | None
) -> None:
    """Make the options the defaults of the node's writes and reads. Call it once for a node.

    visits: the record of the visitors' writes, if reads must include those.
    """
    methods = ("apply", "commit", "apply_many", "read", "read_index", "session")
    plain = SimpleNamespace(**{name: getattr(node, name) for name in methods})
    calls = _Calls(visits.through(plain) if visits else plain, timeout_seconds, consistency, exactly_once)
    node.apply, node.commit, node.apply_many, node.read = calls.apply, calls.commit, calls.apply_many, calls.read
    node.session = calls.session


class _Calls:
    """The methods of ClusterMethods that the options affect. An argument of a call takes precedence."""

    def __init__(self, node: Any, timeout_seconds: float | None, consistency: str, exactly_once: bool) -> None:
        self._node = node
        self._writer = node.session() if exactly_once else node
        self._timeout_seconds = timeout_seconds or CALL_SECONDS
        self._consistency = consistency
        self.session = node.session

    def apply(self, command: bytes, timeout_seconds: float | None = None, *, wait_for_leader: bool = True) -> bytes:
        return self._write(self._writer.apply, command, timeout_seconds, wait_for_leader)  # type: ignore[no-any-return]

    def commit(self, command: bytes, timeout_seconds: float | None = None, *, wait_for_leader: bool = True) -> int:
        return int(self._write(self._writer.commit, command, timeout_seconds, wait_for_leader))

    def apply_many(self, commands: Iterable[bytes], timeout_seconds: float | None = None) -> list[bytes | GeraftError]:
        answers: list[bytes | GeraftError] = self._writer.apply_many(commands, self._seconds(timeout_seconds))
        return answers

    def read(
        self, request: bytes, consistency: Any = None, timeout_seconds: float | None = None, **options: Any
    ) -> bytes:
        implies_stale = options.get("min_index") or options.get("max_age_seconds") is not None
        if consistency is None and not implies_stale:
            consistency = self._consistency
        answer: bytes = self._node.read(request, consistency, self._seconds(timeout_seconds), **options)
        return answer

    def _write(self, write: Callable[..., Any], command: bytes, seconds: float | None, wait_for_leader: bool) -> Any:
        if wait_for_leader:
            return write(command, self._seconds(seconds))
        if self._writer is not self._node:
            raise ConfigError("with the setting EXACTLY_ONCE, a write waits for a leader: pass a short timeout instead")
        return write(command, self._seconds(seconds), wait_for_leader=False)

    def _seconds(self, timeout_seconds: float | None) -> float:
        return call_limit(self._timeout_seconds) if timeout_seconds is None else timeout_seconds

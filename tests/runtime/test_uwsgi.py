"""uWSGI must be started so that threads run between requests, and Python's fork hooks are called."""

from __future__ import annotations

import os
import sys
from types import SimpleNamespace
from typing import Any

import pytest
from runtime_parts import lone_node

from geraft import Client, RaftHost
from geraft.errors import ConfigError

pytestmark = pytest.mark.interpreter


@pytest.mark.parametrize(
    ("module", "runs"),
    [
        ({"opt": {}}, False),
        ({"opt": {"threads": b"1", "processes": b"4"}}, False),
        ({"opt": {"enable-threads": b"false"}}, False),
        ({"opt": {"http": b":80"}, "has_threads": 0}, False),
        ({"opt": {"enable-threads": True}}, True),
        ({"opt": {"enable-threads": b"true"}}, True),
        ({"opt": {b"threads": b"4"}}, True),
        ({"opt": {"gevent": b"100"}}, True),
        ({"opt": {}, "has_threads": 1}, True),
    ],
)
def test_node_starts_only_where_its_threads_run(
    monkeypatch: pytest.MonkeyPatch, module: dict[str, Any], runs: bool
) -> None:
    monkeypatch.setitem(sys.modules, "uwsgi", SimpleNamespace(**module))  # type: ignore[arg-type]
    for start in (lambda: lone_node().start(), lambda: RaftHost("127.0.0.1:0").start()):
        if runs:
            start().stop()
            continue
        with pytest.raises(ConfigError, match="--enable-threads"):
            start()


@pytest.mark.parametrize(
    ("master", "worker", "processes", "options", "runs"),
    [
        (True, 0, 1, {}, False),
        (False, 0, 2, {}, False),  # without a master the first worker forks the others
        (False, 0, 1, {}, True),
        (True, 0, 2, {"py-call-osafterfork": True}, True),
        (True, 0, 2, {"py-call-uwsgi-fork-hooks": True}, True),
        (True, 1, 2, {"lazy-apps": True}, True),
    ],
)
def test_node_does_not_start_in_a_process_that_forks_without_hooks(
    monkeypatch: pytest.MonkeyPatch, master: bool, worker: int, processes: int, options: dict[str, Any], runs: bool
) -> None:
    module = SimpleNamespace(
        has_threads=1,
        opt=options,
        numproc=processes,
        masterpid=lambda: os.getpid() if master else 0,
        worker_id=lambda: worker,
    )
    monkeypatch.setitem(sys.modules, "uwsgi", module)  # type: ignore[arg-type]
    for start in (lambda: lone_node().start().stop(), lambda: Client("127.0.0.1:1").close()):
        if runs:
            start()
            continue
        with pytest.raises(ConfigError, match="--lazy-apps"):
            start()

"""Plugins that are installed but not configured add nothing to a call, and begin to work once they are used."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from geraft.testing.cluster import free_addresses

pytestmark = pytest.mark.slow

for needed in ("geraft_audit", "geraft_otel", "geraft_prometheus", "geraft_web", "opentelemetry.sdk"):
    pytest.importorskip(needed, reason="make .venv/dev installs it")

PROGRAM = """
import json, subprocess, sys

import geraft
from geraft import plugins, signals, tracing
from geraft.kv import KeyValueApp, put
from geraft.runtime.reports import measurements
from geraft.testing.cluster import wait_until
from geraft.threads.native import _own_threads

directory, address, role = sys.argv[1:]
started, timed = [], []


def note_start(node, **_):
    started.append(node)


def threads():
    return [name for _, name in list(_own_threads.values())]


measurements.LatencyHistogram.note = lambda self, seconds: timed.append(seconds)
loaded = {plugin.name for plugin in plugins.load_plugins() if plugin.error is None and not plugin.off}
assert loaded >= {"audit", "otel", "prometheus"}, loaded
signals.node_started.connect(note_start)
with geraft.open(directory, KeyValueApp, id="n1", members={"n1": address}, role=role) as node:
    node.apply(put("a", b"1"), 30.0)
    if role == "attach":
        print(json.dumps({"tracer": tracing.tracer is not None, "listens": "geraft listener" in threads()}))
        sys.exit()
    wait_until("node_started is sent", lambda: started)
    attached = subprocess.run([sys.executable, *sys.argv[:-1], "attach"], stdout=subprocess.PIPE, check=True)
    node.apply(put("a", b"2"), 30.0)
    found = {
        "attached": json.loads(attached.stdout),
        "tracer": tracing.tracer is not None,
        "timed": bool(timed),
        "receivers": [one.name for one in (signals.committed, signals.applied, signals.write_traced) if one.receivers],
        "encodes signals": started[0]._runtime.parts.dispatcher.buffer.wanted,
    }

    from opentelemetry.sdk.trace import TracerProvider
    from opentelemetry.sdk.trace.export import SimpleSpanProcessor
    from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
    from opentelemetry.trace import set_tracer_provider
    from prometheus_client import generate_latest

    provider, spans = TracerProvider(), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    set_tracer_provider(provider)
    wait_until("the node is exported", lambda: b"geraft_term{" in generate_latest())
    node.apply(put("a", b"3"), 30.0)
    wait_until("it is traced", lambda: "geraft.log_write" in {span.name for span in spans.get_finished_spans()})
    wait_until("it is timed", lambda: timed)
    print(json.dumps(found))
"""


def test_unconfigured_plugins_run_no_code_for_a_write(tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text(PROGRAM)
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("GERAFT_", "OTEL_"))}
    command = [sys.executable, str(program), str(tmp_path / "node"), *free_addresses(1), "own"]
    ended = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=120)
    assert ended.returncode == 0, ended.stderr
    assert json.loads(ended.stdout) == {
        "attached": {"tracer": False, "listens": False},
        "tracer": False,
        "timed": False,
        "receivers": [],
        "encodes signals": False,
    }

"""HubThread: calls, start and stop, forks, and monkey-patched processes."""

from __future__ import annotations

from functools import partial

import gevent
import pytest
from runtime_parts import PATCH, in_thread, run_script

from geraft.calls.requests import Call, CallKind
from geraft.errors import NodeStopped
from geraft.threads.hub import HubThread, acquire_hub
from geraft.threads.native import monotonic

pytestmark = pytest.mark.interpreter


def call(number: int = 0) -> Call:
    return Call(CallKind.APPLY, b"%d" % number, deadline=monotonic() + 60)


def test_call_returns_results_and_errors_to_threads_and_greenlets(hub: HubThread) -> None:
    def refuse() -> None:
        raise KeyError("no")

    for run in (lambda: hub.call(lambda: 7), lambda: gevent.spawn(hub.call, lambda: 7).get()):
        assert run() == 7
    with pytest.raises(KeyError):
        hub.call(refuse)
    with pytest.raises(Exception, match="sleep took longer than"):
        hub.call(gevent.sleep, 3600, timeout_seconds=0.05)


def test_several_threads_and_greenlets_may_stop_a_hub() -> None:
    """Also greenlets of another hub than the one that started it."""
    hub = gevent.spawn(acquire_hub).get()
    stoppers = [in_thread(partial(hub.stop, 20.0)) for _ in range(4)]
    assert gevent.spawn(hub.stop, 20.0).get()
    for thread, outcome in stoppers:
        thread.join(30)
        assert outcome == [True]
    assert hub.stop(20.0)
    with pytest.raises(NodeStopped):
        hub.post(lambda: None)
    hub._callbacks.post(lambda: None)  # a caller that checked before the stop


SCRIPT_IMPORTS = """
import gevent, os, sys, time
from geraft import Config
from geraft.testing.idle import wait_until_idle
from runtime_parts import Journal, lone_node, wait_until
from geraft.errors import NodeForked, NodeStopped
"""


@pytest.mark.parametrize("patch", ["", PATCH], ids=["unpatched", "patched"])
@pytest.mark.slow
def test_node_created_before_a_fork_starts_in_the_child(patch: str) -> None:
    """As in a server that loads the application and then forks its workers."""
    done = run_script(
        patch
        + SCRIPT_IMPORTS
        + """
node = lone_node()
child = os.fork()
if child == 0:
    node.start()
    assert node.apply(b"x", 30)
    node.stop()
    os._exit(7)
assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
node.start()
assert node.apply(b"x", 30)
"""
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_running_node_serves_forked_children() -> None:
    done = run_script(
        SCRIPT_IMPORTS
        + """
with lone_node() as node:
    node.apply(b"x", 30)
    child = os.fork()
    if child == 0:
        assert node.apply(b"x") and node.commit(b"x")
        assert node.read(b"x") == node.read(b"x", "stale")
        assert node.status().id == node.cluster_info().leader_id == "n1"
        with node.session() as session:
            assert session.apply(b"x") and session.commit(b"x")
        for call in (node.wait_for_leader, node.take_snapshot, node.tune):
            try:
                call()
            except NodeForked as error:
                assert f'use Client("{node.address}") in the child' in str(error)
            else:
                os._exit(1)
        node.stop(3600)  # for which it has nothing to wait
        try:
            node.apply(b"x")
        except NodeStopped:
            pass
        else:
            os._exit(1)
        os._exit(7)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
    node.apply(b"y", 30)
"""
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_nodes_of_a_monkey_patched_process_share_a_hub_that_outlives_them() -> None:
    """Greenlets of one thread start them at once. One start fails, one node stops, and another one starts."""
    done = run_script(
        PATCH
        + SCRIPT_IMPORTS
        + """
import logging; logging.disable(logging.CRITICAL)
nodes = [lone_node(id=f"n{number}") for number in range(4)]
gevent.joinall([gevent.spawn(node.start) for node in nodes], timeout=30, raise_error=True)
assert [node.apply(b"x", 30) for node in nodes]
assert len({node._runtime.hub for node in nodes}) == 1
hub = nodes[0]._runtime.hub
count = hub.call(lambda: hub.hub.loop.activecnt)
nodes[0]._runtime.failed(OSError("broken"))
try:
    nodes[0].apply(b"y")
    sys.exit("it goes on")
except NodeStopped as error:
    assert "broken" in str(error)
nodes[1].stop()
assert nodes[2].apply(b"y", 30) and nodes[3].apply(b"y", 30)
for node in nodes:
    node.stop()
with lone_node(id="n9") as node:
    assert node.apply(b"z", 30)
    assert node._runtime.hub is hub
assert not hub.call(lambda: [g for g in __import__("gc").get_objects()
                             if isinstance(g, gevent.Greenlet) and not g.dead and "NodeLoop" in repr(g)])
print("well")
"""
    )
    assert (done.returncode, done.stdout) == (0, "well\n"), done.stderr


@pytest.mark.slow
def test_greenlets_of_a_monkey_patched_process_wait_for_each_other() -> None:
    done = run_script(
        PATCH
        + SCRIPT_IMPORTS
        + """
with lone_node() as node:
    node.wait_for_leader(30)
    hub = node._runtime.hub
    wait_until_idle(node)
    watched = lambda: (gevent.get_hub().loop.activecnt, hub.call(lambda: hub.hub.loop.activecnt))
    before = watched()
    greenlets = [gevent.spawn(lambda: [node.apply(b"x", 30) for _ in range(20)]) for _ in range(100)]
    gevent.joinall(greenlets, raise_error=True)
    wait_until(lambda: watched() == before)
print("well")
"""
    )
    assert (done.returncode, done.stdout) == (0, "well\n"), done.stderr


ENDINGS: dict[str, str] = {
    "running": "",
    "failed": "node._runtime.failed(OSError('broken'))",
    "stopped": "node.stop()",
    "not started": "node.stop(); node = lone_node()",
    "an app that hangs": "app.on_write = hang\\n"
    "import _thread; _thread.start_new_thread(lambda: node.apply(b'y', 3600), ()); wait_until(lambda: hung)",
    "a start that hangs": "app.on_install = hang; other = lone_node(app, config=config)\\n"
    "import _thread; _thread.start_new_thread(other.start, ()); wait_until(lambda: hung)",
}


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.slow
def test_process_exits_whatever_its_node_does(ending: str) -> None:
    done = run_script(
        SCRIPT_IMPORTS
        + "import logging; logging.disable(logging.CRITICAL)\n"
        + "hung = []; hang = lambda *_: hung.append(True) or time.sleep(3600)\n"
        + "config = Config(stop_timeout_seconds=2.0)\n"
        + "app = Journal(); node = lone_node(app, config=config).start(); node.apply(b'x', 30)\n"
        + ENDINGS[ending].replace("\\n", "\n")
        + "\nprint('end', flush=True)",
        timeout_seconds=60,
    )
    assert (done.returncode, done.stdout) == (0, "end\n"), done.stderr


def test_hub_starts_at_the_next_attempt_after_a_lack_of_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    """In a monkey-patched process all nodes and clients share one hub until the process ends."""

    def refuse(*arguments: object) -> int:
        raise RuntimeError("can't start new thread")

    thread = HubThread()
    with monkeypatch.context() as patch:
        patch.setattr("geraft.threads.native._start_new_thread", refuse)
        with pytest.raises(NodeStopped, match="new thread"):
            thread.start(timeout_seconds=60)
    thread.start(timeout_seconds=60)
    thread.stop()

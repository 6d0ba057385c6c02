"""Wait until nodes of this process have done their background work."""

# The wait runs in rounds. A round sends one probe through each queue of each node. The probe of a worker returns the
# number of items that the worker has taken, and the probe of the node loop returns the position of the core. The nodes
# are idle once three rounds in a row have equal answers and find no unfinished work. What a worker reported before the
# first round, the loop has handled in the second, and any work that this caused is counted in the third.

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import gevent

from geraft.core.entries import EntryId
from geraft.core.quorum import is_quorum
from geraft.errors import ConfigError, NodeStopped
from geraft.node.opened_node import OpenedNode
from geraft.node.raft_host import RaftHost
from geraft.node.raft_node import RaftNode
from geraft.runtime.applying.applier import Applier
from geraft.runtime.loop.loop_events import TICK_DUE
from geraft.runtime.loop.quiescence import QuiescenceState
from geraft.runtime.startup.lifecycle import Phase
from geraft.runtime.startup.node_components import NodeComponents
from geraft.threads.log_queue import has_queued_records
from geraft.threads.native import monotonic
from geraft.threads.waiters import Waiter, check_timeout, run_and_answer, sleep
from geraft.threads.worker import Routine, WorkerThread

__all__ = ["wait_until_idle"]

_EQUAL_ROUNDS = 3
_POLL_SECONDS = 0.005
"""Pause after a round that found unfinished work, and interval of the checks whether a probe can still be answered."""
_LAST_ROUND_SECONDS = 0.1
"""Time that a round gets even at the end of the time limit, so that the error does not name idle components."""


def wait_until_idle(*nodes: object, timeout_seconds: float = 60.0) -> None:
    """Block until the nodes have done all pending background work, including any further work that results from it.

    When the function returns, each node has handled its waiting messages, synced its log and applied all committed
    entries. A snapshot that was due or under way is recorded or has failed, the log is compacted, and outdated
    snapshots are deleted. The receivers of the node's signals have returned, and all queued log messages have reached
    the logging handlers. So a test can assert right afterwards that something did not happen.

    If you pass a leader together with running followers, the function also waits until these followers hold the
    leader's whole log, and have applied all committed entries. If these nodes are a majority, the whole log is
    committed. A follower that is passed without its leader only finishes processing the entries that it has already
    received.

    The function does not wait for work that a timer will start later: an election, a periodic snapshot, the expiry of a
    lock, or the next attempt after a failed snapshot. Nor does it wait for reads, for calls that have not reached the
    leader yet, or for the continuous backup. Nodes that keep receiving writes do not become idle.

    nodes: nodes that run in this process. Each is a RaftNode, a RaftHost with all its groups, or what geraft.open
    returns. They may belong to different clusters. A node that was stopped or never started is idle. A node that has
    failed is idle once it has sent its last signals.

    Any thread or greenlet may call the function, except those on which a node runs your app or your receivers. Raises
    AssertionError after timeout_seconds, with the components that are still busy. Raises ConfigError for an argument
    that is not a node of this process.
    """
    check_timeout(timeout_seconds)
    deadline = monotonic() + timeout_seconds
    raft_nodes = list(dict.fromkeys(found for node in nodes for found in _raft_nodes_of(node)))
    previous: dict[_Component, object] | None = None
    equal_rounds = 0
    while equal_rounds < _EQUAL_ROUNDS:
        answers, busy = _run_round(raft_nodes, max(deadline, monotonic() + _LAST_ROUND_SECONDS))
        earlier = answers if previous is None else previous
        changed = [f"{each} keeps getting work" for each, answer in answers.items() if earlier.get(each) != answer]
        previous = answers
        if (busy or changed) and monotonic() >= deadline:
            raise AssertionError(f"not idle within {timeout_seconds} s: {'; '.join(busy or changed)}")
        if busy:
            equal_rounds = 0
            sleep(_POLL_SECONDS)
        else:
            equal_rounds = 1 if changed else equal_rounds + 1


def _raft_nodes_of(node: object) -> list[RaftNode]:
    if isinstance(node, RaftHost):
        return list(node.nodes.values())
    inner = node if isinstance(node, RaftNode | OpenedNode) else getattr(node, "node", None)
    if isinstance(inner, OpenedNode):
        if (raft_node := inner.raft_node) is not None:
            return [raft_node]
        if inner._has_ended():
            return []
    elif not isinstance(inner, RaftNode):
        raise ConfigError(f"{node!r} is no node: pass a RaftNode, a RaftHost or what geraft.open returns")
    elif not inner._runtime.life.attached_to and (inner._runtime.life.runs_here or not inner.running):
        return [inner]
    raise ConfigError(f"{inner!r} does not run in this process: call wait_until_idle in the process that runs it")


# Rounds


class _Component(NamedTuple):
    node: RaftNode
    name: str

    def __str__(self) -> str:
        return f"the {self.name} of {self.node._runtime.spec.label}"


class _Probe(NamedTuple):
    """A question in the queue of a component.

    is_lost: a function that returns whether the answer may never come, because the component was ended or replaced.
    """

    component: _Component
    answer: Waiter
    is_lost: Callable[[], bool]


def _run_round(nodes: list[RaftNode], deadline: float) -> tuple[dict[_Component, object], list[str]]:
    """Probe all components. Return their answers, and a description of each piece of unfinished work."""
    busy = [reason for node in nodes for reason in _unfinished_transition(node)]
    probes = [probe for node in nodes for probe in _send_probes(node)]
    answers: dict[_Component, object] = {}
    for component, answer, is_lost in probes:
        while not answer.done and not is_lost() and monotonic() < deadline:
            answer.wait(_POLL_SECONDS)
        if not answer.done:
            busy.append(f"{component} is busy")
        elif answer.error is not None:
            raise answer.error
        else:
            answers[component] = answer.value
    positions = {each.node: answer for each, answer in answers.items() if isinstance(answer, _Position)}
    for node, position in positions.items():
        busy += [f"{_Component(node, name)} {state}" for name, state in position.unfinished]
    busy += _unfinished_replication(positions)
    for node in nodes:
        if node._runtime.life.phase is not Phase.STOPPED and node._runtime.parts.dispatcher.has_slow_receiver:
            busy.append(f"{_Component(node, 'signal dispatcher')} waits for a slow receiver")
    if has_queued_records():
        busy.append("the log queue has records for the logging handlers")
    return answers, busy


def _unfinished_transition(node: RaftNode) -> Iterator[str]:
    life = node._runtime.life
    if life.phase in (Phase.STARTING, Phase.STOPPING):
        yield f"node {node._runtime.spec.label} {life.phase.value}"
    elif life.phase is Phase.FAILED and life._ran and not (life.offline is not None and life.offline.is_set()):
        yield f"node {node._runtime.spec.label} failed, and has not left the network yet"


def _send_probes(node: RaftNode) -> Iterator[_Probe]:
    life, parts = node._runtime.life, node._runtime.parts
    phase, signal_thread = life.phase, parts.dispatcher.thread

    def has_new_phase() -> bool:
        return life.phase is not phase

    if phase is Phase.RUNNING:
        answer = Waiter()
        with suppress(NodeStopped):  # the phase has changed
            life.post(_probe_loop, parts, answer)
        yield _Probe(_Component(node, "node loop"), answer, has_new_phase)
        workers = {
            "log writer": parts.log_writer,
            "log reader": parts.log_reader,
            "applier": parts.applier,
            "snapshot manager": parts.snapshot_manager,
        }
        for name, worker in workers.items():
            yield _Probe(_Component(node, name), _probe_worker(worker), has_new_phase)
        parts.applier.pauses.allow_rest(False)
    if phase is Phase.RUNNING or (phase is Phase.FAILED and life._ran):
        yield _Probe(
            _Component(node, "signal dispatcher"),
            _probe_worker(signal_thread),
            lambda: has_new_phase() or parts.dispatcher.thread is not signal_thread,
        )


# Workers


def _probe_worker(worker: WorkerThread) -> Waiter:
    answer = Waiter()
    worker.queue.put(Routine(run_and_answer, answer, _count_work, worker))
    return answer


def _count_work(worker: WorkerThread) -> tuple[WorkerThread, int]:
    """Return a value that changes whenever the worker takes an item other than a Routine. On the worker's thread."""
    if isinstance(worker, Applier):
        # The applier postpones these writes while a probe is queued. If they need a further step, they queue an item.
        worker.do_idle_work()
    return worker, worker.taken_count


# The node loop


class _Position(NamedTuple):
    """The state of a node's core, without the parts that ticks and heartbeats change.

    matched: on a leader, the last index that each follower has acknowledged; None on other nodes.
    unfinished: the work that the core waits for, as the name of a component and its state.
    """

    cluster_id: str
    term: int
    leader_id: str
    last_entry: EntryId
    commit_index: int
    quorum_groups: tuple[frozenset[str], ...]
    matched: dict[str, int] | None
    unfinished: list[tuple[str, str]]


def _probe_loop(parts: NodeComponents, answer: Waiter) -> None:
    """Let the node loop empty its inbox and tick, and then answer with the core's position. On the hub.

    The tick starts work that is due already, such as the next step of a compaction. A quiescent node has no such work,
    and is not woken.
    """
    report = partial(run_and_answer, answer, _position_of, parts)

    def tick_and_report() -> None:
        parts.driver.update_time(parts.clock())
        gevent.get_hub().loop.run_callback(report)  # runs when the loop has finished its turn, and waits again

    if parts.quiescence is not None and parts.quiescence.state is not QuiescenceState.AWAKE and not parts.inbox.items:
        report()
    else:
        parts.inbox.put(TICK_DUE, partial(tick_and_report))


def _position_of(parts: NodeComponents) -> _Position:
    raft = parts.raft
    leader = raft.leadership
    unfinished = []
    if raft.last_applied < raft.commit_index and not raft.app.halted:
        unfinished.append(("applier", f"has applied {raft.last_applied} of {raft.commit_index} committed entries"))
    if raft.snapshots.fetching is not None or raft.snapshots.fetched is not None:
        unfinished.append(("applier", "receives a snapshot"))
    matched = None
    if leader is not None:
        excluded = parts.calls.levels.excluded
        matched = {id: progress.match_index for id, progress in leader.progress.items() if id not in excluded}
        if leader.transfer is not None:
            unfinished.append(("node loop", "transfers the leadership"))
    return _Position(
        cluster_id=parts.identity.cluster_id,
        term=raft.term,
        leader_id=raft.leader_id,
        last_entry=raft.log.last_entry,
        commit_index=raft.commit_index,
        quorum_groups=raft.configuration.quorum_groups,
        matched=matched,
        unfinished=unfinished,
    )


def _unfinished_replication(positions: dict[RaftNode, _Position]) -> Iterator[str]:
    """Describe what the leaders among the nodes have yet to send to the others, or to commit with them."""
    for leader, led in positions.items():
        if led.matched is None:
            continue
        label, last_index = leader._runtime.spec.label, led.last_entry.index
        present = {leader.id}
        for node, position in positions.items():
            if (node.group, position.cluster_id) != (leader.group, led.cluster_id) or node.id not in led.matched:
                continue
            present.add(node.id)
            follows = (position.term, position.leader_id) == (led.term, leader.id)
            if not follows or led.matched[node.id] < last_index or position.commit_index < led.commit_index:
                yield f"the replication from {label} to {node._runtime.spec.label} has not reached entry {last_index}"
        if led.commit_index < last_index and is_quorum(present, led.quorum_groups):
            yield f"the leader {label} has committed {led.commit_index} of {last_index} entries"

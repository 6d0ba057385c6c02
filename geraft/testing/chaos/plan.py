"""Plan of a run: the faults, their times and their targets, all determined by one seed.

A fault may be meant for the leader; which node that is depends on the run, not on the plan.
"""

from __future__ import annotations

import random
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

REST_SECONDS = 3.0
"""Time without faults at the beginning and at the end of a run."""
FAULT_SECONDS = (0.5, 6.0)
PAUSE_SECONDS = (0.5, 4.0)
TOGETHER = 0.25
"""Probability that a fault begins while another fault is still active."""

LEADER, ONE, SOME, MOST, ALL = "the leader", "one", "some", "most", "all"

KINDS: dict[str, tuple[str, tuple[str, ...]]] = {
    "kill": ("SIGKILL, and started again afterwards", (LEADER, LEADER, ONE, SOME, MOST, ALL)),
    "stop": ("SIGTERM, and started again afterwards", (LEADER, ONE)),
    "pause": ("SIGSTOP, and SIGCONT afterwards", (LEADER, LEADER, ONE, SOME)),
    "isolate": ("no link to another node", (LEADER, LEADER, ONE)),
    "split": ("no link between them and the others", (SOME,)),
    "mute": ("its messages to other nodes are lost", (LEADER, LEADER, ONE)),
    "deafen": ("messages of other nodes to it are lost", (LEADER, LEADER, ONE)),
    "part": ("no link between it and one other node", (LEADER, ONE)),
    "one-way": ("its messages to one other node are lost", (LEADER, ONE)),
    "flap": ("no link to another node, off and on", (LEADER, ONE)),
    "slow": ("its messages in both directions are delayed", (LEADER, ONE)),
    "half-open": ("its connections to other nodes are closed at one end only", (LEADER, ONE)),
    "reset": ("its connections to other nodes break again and again", (LEADER, ONE)),
    "no-callers": ("no link to callers outside", (LEADER, ONE)),
    "mute-to-callers": ("its answers to outside callers are lost", (LEADER,)),
    "transfer": ("leadership is transferred repeatedly", (LEADER,)),
    "remove": ("removed from the cluster, and added again afterwards", (LEADER, ONE, ONE)),
    "demote": ("a learner, and a voter again afterwards", (LEADER, ONE)),
    "shrink": ("all removed in one step, and added again in one", (SOME,)),
    "replace": ("killed, removed, and started with an empty store that joins", (ONE,)),
    "snapshot": ("creates snapshots repeatedly", (ALL, ONE)),
}
"""Each kind of fault: its effect on the affected nodes, and its possible targets."""

BY_LINKS_ONLY = frozenset({"slow", "half-open", "reset"})
"""Kinds that need Links; network namespaces don't support them."""


@dataclass(frozen=True, kw_only=True)
class Fault:
    """One fault of a plan.

    at_seconds: the start of the fault, counted from the start of the load.
    draw: the seed of the random choices that are made when the fault is injected.
    """

    at_seconds: float
    seconds: float
    kind: str
    who: str
    draw: int


def make_plan(seed: int, seconds: float, kinds: Iterable[str] = tuple(KINDS)) -> list[Fault]:
    """Return the faults for a run of the given length, in order. Each kind occurs once before any kind is repeated."""
    rng = random.Random(seed)
    kinds = list(kinds)
    for kind in kinds:
        if kind not in KINDS:
            raise ValueError(f"{kind!r} is not a kind of fault; the kinds are {', '.join(KINDS)}")
    plan: list[Fault] = []
    deck: list[str] = []
    at = REST_SECONDS
    while at < seconds - REST_SECONDS - FAULT_SECONDS[0]:
        if not deck:
            deck = rng.sample(kinds, len(kinds))
        kind = deck.pop()
        lasts = min(rng.uniform(*FAULT_SECONDS), seconds - REST_SECONDS - at)
        who = rng.choice(KINDS[kind][1])
        plan.append(
            Fault(at_seconds=round(at, 2), seconds=round(lasts, 2), kind=kind, who=who, draw=rng.getrandbits(32))
        )
        at += rng.uniform(0.2, lasts) if rng.random() < TOGETHER else lasts + rng.uniform(*PAUSE_SECONDS)
    return plan


def victims(fault: Fault, nodes: Sequence[str], leader: str) -> list[str]:
    """Return the nodes that the fault affects. nodes: the nodes to choose from. leader: "" if there is none."""
    rng = random.Random(fault.draw)
    shuffled = rng.sample(sorted(nodes), len(nodes))
    if fault.who == LEADER and leader in nodes:
        return [leader]
    count = {SOME: max(1, (len(nodes) - 1) // 2), MOST: len(nodes) // 2 + 1, ALL: len(nodes)}.get(fault.who, 1)
    return shuffled[:count]

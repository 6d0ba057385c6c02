"""Costly commands: the leader applies them first, and then decides in the log whether the other nodes apply them.

A command may need more time or memory than any node has, which shows only while it is applied. If each node tried, all
of them would stop at its entry, again after each restart. So an app applies a command up to a small cost and then
raises CostlyCommand. The applier then follows these steps:

1. Every node waits at the entry for a verdict in the log.
2. The leader applies the command. Before the effect counts, it appends the verdict that the command is accepted. If it
   runs out of time or memory, it appends that the command is refused.
3. The first verdict in the log counts, for every node and on replay.
4. A waiting node asks the leader how far it has applied the log. An entry that the leader has applied without a
   verdict is accepted.

The measured cost may differ a little between nodes. A leader therefore refuses only commands that cost more than twice
the limit, as no node can have applied these without a verdict. It appends a verdict for every command above half of the
limit, because members of release 0.2.0 do not take step 4.

geraft.sql uses this protocol. It measures the cost by steps, and by a lowered limit for the length of values, which
never decides a result (sql/light_calls.py).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol


class LeaderFirst(Protocol):
    """The methods of the applier that an app calls for a costly command.

    If the app has an attribute `leader_first`, the applier sets it to this interface. Without a node it stays None.
    """

    @property
    def leads(self) -> bool:
        """Whether this node is the leader."""

    def accept(self, index: int) -> bool:
        """Append the verdict that the entry is accepted. Return the first verdict in the log, which is the one that
        counts.

        Called by the app of a leader that has applied the command but can still undo it. Blocks until the log has a
        verdict; raises if the node stops.
        """

    def propose_refusal(self, index: int) -> None:
        """Append the verdict that the entry is refused, if this node leads. Any thread; never blocks.

        For an attempt that is overdue and can't be interrupted, so that the other nodes continue without this one.
        """


class CostlyCommand(Exception):
    """Raised by process_write instead of applying a command that may exhaust the nodes. It has had no effect.

    is_certain: whether it costs more than twice the limit, so that every node raises this for it.

    The following functions return the answer that process_write would return. attempt: for the leader; applies the
    command, calls LeaderFirst.accept, and raises Exhausted if time or memory do not suffice.
    apply: applies the command without this node's limits.
    refuse: returns the answer to a refused command.
    """

    def __init__(
        self, *, is_certain: bool, attempt: Callable[[], Any], apply: Callable[[], Any], refuse: Callable[[], Any]
    ) -> None:
        super().__init__("the command is costly: the leader applies it first")
        self.is_certain = is_certain
        self.attempt = attempt
        self.apply = apply
        self.refuse = refuse


class Exhausted(Exception):
    """The leader has too little time or memory for a costly command. It has had no effect."""

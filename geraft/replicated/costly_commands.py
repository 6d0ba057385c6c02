"""The protocol that keeps one command from exhausting the time or memory of all nodes. The leader applies such a costly
command first, and then records in the log whether the other nodes apply it.

A command may need more time or memory than any node has, which shows only while it is applied. If each node tried to
apply it, all nodes would stop at its entry, and do so again after each restart. So an app gives up once a command
exceeds a small cost limit, and raises CostlyCommand. The applier then follows these steps:

1. Every node waits at the entry until the log has a verdict: an entry that accepts or refuses the command.
2. The leader applies the command. While it can still undo the effect, it appends a verdict that accepts the command.
   If it runs out of time or memory, it appends a verdict that refuses the command.
3. The first verdict in the log counts, for every node and on replay.
4. A waiting node asks the leader how far it has applied the log. An entry that the leader has applied without a
   verdict is accepted.

The measured cost may differ a little between nodes. A leader therefore refuses only commands that cost more than twice
the limit, because no node can have applied such a command without a verdict. It appends a verdict for every command
that costs more than half of the limit, so that other nodes, which may measure more, seldom need step 4.

The protocol belongs to the toolkit, and not to a NodeExtension: verdicts are a kind of log entry, refusals are part of
each snapshot, and any app may take part through its attribute `leader_first`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol


class LeaderFirst(Protocol):
    """The methods of the applier that an app calls for a costly command.

    If the app has an attribute `leader_first`, the applier sets that attribute to an object with these methods. If the
    app runs without a node, the attribute stays None.
    """

    @property
    def leads(self) -> bool:
        """Whether this node is the leader."""

    def accept(self, index: int) -> bool:
        """Append a verdict that accepts the entry. Return whether the entry is accepted, which the first verdict in
        the log decides.

        The leader's app calls this after it has applied the command, while it can still undo it. Blocks until the log
        has a verdict, and raises if the node stops.
        """

    def propose_refusal(self, index: int) -> None:
        """Append a verdict that refuses the entry, if this node leads. Any thread; never blocks.

        Use this if the command has exceeded its time limit and can't be interrupted. The other nodes can then continue
        without this node.
        """


class CostlyCommand(Exception):
    """Raised by process_write instead of applying a command that may exhaust the nodes. The command has had no
    effect.

    is_certain: whether the command costs more than twice the limit, so that every node raises this exception for it.

    The other three arguments are functions. Each returns the answer that process_write would return.

    attempt: applies the command on the leader and calls LeaderFirst.accept(). It raises Exhausted if the leader runs
    out of time or memory.
    apply: applies an accepted command, without this node's limits.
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
    """Raised if the leader runs out of time or memory for a costly command. The command has had no effect."""

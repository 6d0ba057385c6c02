"""Whether the cluster survives the loss of a machine now. `geraft status` and the web page show this answer."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

HEARD_SECONDS = 3.0
"""Time after its last message to the leader for which a member counts as running."""


class Survival(NamedTuple):
    """Whether the cluster would still accept writes without any one of its members and get it back, and why."""

    survives: bool
    reason: str

    def __str__(self) -> str:
        return f"the cluster {'survives' if self.survives else 'does not survive'} the loss of a machine: {self.reason}"


def survival_of(nodes: Sequence[Mapping[str, Any]], leader: Mapping[str, Any] | None) -> Survival:
    """Judge one result of survey_members(), whose leader is `leader`. Each member counts as a machine."""
    if leader is None:
        return Survival(False, "no leader answers")
    peers = [peer for peer in leader["peers"] if peer["voter"]]
    if not peers:
        return Survival(False, f"{leader['id']} is the only voter")
    answers = {node["id"]: node for node in nodes if "error" not in node}
    unready = unready_voters(nodes, leader)
    voters = 1 + len(peers)
    ready = voters - len(unready)
    majority = voters // 2 + 1
    names = f" (not {', '.join(sorted(unready))})" if unready else ""
    reason = f"{ready} of {voters} voters {'is' if ready == 1 else 'are'} ready{names}, and a write needs {majority}"
    voter_ids = sorted([leader["id"], *(peer["id"] for peer in peers)])
    short = [id for id in voter_ids if answers.get(id, {}).get("disk_missing_bytes")]
    if short and ready > majority:
        return Survival(False, f"{', '.join(short)} would lack the disk space to catch up afterwards")
    return Survival(ready > majority, reason)


def unready_voters(nodes: Sequence[Mapping[str, Any]], leader: Mapping[str, Any]) -> list[str]:
    """Return the ids of the voters that take no part in writes now. The leader may be among them."""
    answers = {node["id"]: node for node in nodes if "error" not in node}
    unready = [peer["id"] for peer in leader["peers"] if peer["voter"] and not _is_ready(peer, answers.get(peer["id"]))]
    return [*unready, leader["id"]] if leader.get("not_ready_reason") else unready


def _is_ready(peer: Mapping[str, Any], answer: Mapping[str, Any] | None) -> bool:
    """Whether a voter takes part in writes. peer: the leader's view of it. answer: its own status, if it sent one."""
    if not peer["connected"] or peer["refusal"] or peer.get("is_behind"):
        return False
    if answer is not None:
        return not answer.get("not_ready_reason")
    # A firewall may hide a running member from the caller, and the connection to a frozen machine stays open.
    return peer["heard_seconds_ago"] is not None and peer["heard_seconds_ago"] < HEARD_SECONDS

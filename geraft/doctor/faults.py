"""The faults that the status of the members shows. They concern readiness, two clusters or leaders, votes and
membership, disk space, the continuous backup, the secret keys of a site, and the names of apps.

`geraft status --check`, `geraft doctor` and the web page report them. A member that is down is no such fault.
"""

from __future__ import annotations

import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import combinations
from typing import Any

from geraft.backups.settings import BACKUP_SECONDS_MAX
from geraft.doctor.survival import unready_voters
from geraft.node.opener import NO_BACKUP, misses_backup

CONFIRM_SECONDS = 1.0
"""Pause before the second survey. It is longer than a leadership transfer, or the confirmation of a started node."""
VOTERS_MIN = 3
"""The number of voters that a cluster needs to survive the loss of one."""
OF_TWO = "correct the addresses. If both are yours, back up each, then stop one and move its directories away"
NOT_READY = "it is not ready for writes"

Nodes = list[dict[str, Any]]


@dataclass(frozen=True)
class Fault:
    """A fault of the node `about`. Faults are equal whatever their details, which may change between two surveys."""

    about: str
    summary: str
    detail: str = field(compare=False)
    advice: str = field(compare=False)

    @property
    def message(self) -> str:
        return f"{self.summary}: {self.detail}"

    def __str__(self) -> str:
        return f"{self.about}: {self.message}"


@dataclass(frozen=True)
class NamedBackup:
    """The backup in the settings of the site for which a command runs.

    id: the value that NodeStatus.backup_id should have.
    node_id: the node of the command's machine; "" if the machine has none.
    """

    id: str
    node_id: str


def confirm_faults(
    nodes: Nodes, survey: Callable[[], Nodes], listed_ids: Collection[str] = (), backup: NamedBackup | None = None
) -> tuple[Nodes, list[Fault]]:
    """Pause and repeat the survey that gave `nodes`. Return its new result, and the faults that both results show."""
    time.sleep(CONFIRM_SECONDS)
    suspected = faults_in(nodes, listed_ids, backup)
    if not any(node.get("role") == "leader" for node in nodes):
        suspected.append(Fault("cluster", NOT_READY, "", ""))
    nodes = survey()
    return nodes, [fault for fault in faults_in(nodes, listed_ids, backup) if fault in suspected]


def faults_in(
    nodes: Sequence[Mapping[str, Any]], listed_ids: Collection[str] = (), backup: NamedBackup | None = None
) -> list[Fault]:
    """Return the faults in one result of survey_members(). Some may be harmless states that pass within a moment.

    listed_ids: machines that should be members, besides those that the nodes list.
    """
    members = [node for node in nodes if "error" not in node and node.get("membership") != "none"]
    leaders = [node for node in members if node["role"] == "leader"]
    faults = list(_other_clusters(members))
    if not faults and len(leaders) > 1:
        terms = ", ".join(f"{node['id']} in term {node['term']}" for node in leaders)
        addresses = ", ".join(node["address"] for node in leaders)
        faults.append(Fault("cluster", f"it has {len(leaders)} leaders ({terms})", addresses, OF_TWO))
    if leaders:
        faults += _unready_majority(max(leaders, key=lambda node: int(node.get("term", 0))), members)
    refusals = {peer["id"]: peer["refusal"] for leader in leaders for peer in leader["peers"] if peer["refusal"]}
    for node in nodes if members else ():
        id, advice = node["id"] or node["address"], "solve this before you stop another member"
        if "other_cluster" in node:
            faults.append(Fault(id, "it is no member of this cluster", node["error"], OF_TWO))
        elif node.get("membership") == "none":
            faults.append(Fault(id, "it waits to join, and has no vote", node["explanation"], advice))
        elif node.get("vote_error") and node["membership"] != "removed":
            faults.append(Fault(id, "it lacks its vote", node["vote_error"], advice))
        elif id in refusals and ("error" not in node or "refused" in node):  # the leader keeps it for a stopped node
            faults.append(Fault(id, "it gets no entries from the leader", refusals[id], advice))
    for node in members:
        if (free_bytes := node.get("disk_free_bytes", 0)) < node.get("disk_reserve_bytes", 0):
            advice = "delete data, or add space (docs/operations/disks.md)"
            faults.append(Fault(node["id"], "its disk is nearly full", f"{free_bytes / 1e6:.0f} MB are free", advice))
        if missing_bytes := node.get("disk_missing_bytes"):
            detail = f"{math.ceil(missing_bytes / 1e6)} MB are missing"
            advice = (
                "add the missing disk space, or delete data, which in a database needs VACUUM"
                " (docs/operations/disks.md)"
            )
            faults.append(Fault(node["id"], "its disk lacks the room to catch up after an absence", detail, advice))
    for leader in leaders[:1]:
        explained = {fault.about for fault in faults}
        faults += [fault for fault in _absent_machines(leader, members, listed_ids) if fault.about not in explained]
        if leader.get("backup_error") or leader.get("backup_age_seconds", 0) > BACKUP_SECONDS_MAX:
            advice = "see the log of the leader. If you have ended this backup, run geraft feed drop geraft-backup"
            faults.append(Fault("cluster", "its continuous backup is behind", describe_backup(leader), advice))
        faults += _missing_backups(leader, members, backup)
    return [*faults, *_failed_trials(members), *_different_keys(members), *_different_apps(members)]


def _unready_majority(leader: Mapping[str, Any], nodes: Sequence[Mapping[str, Any]]) -> Iterator[Fault]:
    """Yield a fault unless the leader and a majority of the voters are ready."""
    unready = unready_voters(nodes, leader)
    voters = 1 + sum(peer["voter"] for peer in leader["peers"])
    if leader["id"] in unready or 2 * len(unready) >= voters:
        reasons = {node["id"]: node.get("not_ready_reason") for node in nodes}
        details = (f"{id} ({reasons.get(id) or 'it is down, cut off or behind'})" for id in sorted(unready))
        advice = "see the state of these nodes in geraft status, and their logs (docs/operations/troubleshooting.md)"
        yield Fault("cluster", NOT_READY, f"not ready: {', '.join(details)}", advice)


def _failed_trials(nodes: Sequence[Mapping[str, Any]]) -> Iterator[Fault]:
    advice = "give all machines access to the same place of the backup, and the same keys (docs/operations/backups.md)"
    for node in nodes:
        if (error := node.get("backup_trial_error")) and node.get("membership") != "removed":
            yield Fault(node["id"], "it can't continue the backup", error, advice)


def _missing_backups(
    leader: Mapping[str, Any], nodes: Sequence[Mapping[str, Any]], backup: NamedBackup | None
) -> Iterator[Fault]:
    """Yield the nodes that lack the URL of the site or of other nodes. Without that URL, they make no trial of it."""
    summary = "it does not make the continuous backup"
    advice = (
        "set the same BACKUP_URL on every machine, and restart all processes that use the node"
        " (docs/operations/backups.md)"
    )
    makers = [node["id"] for node in nodes if node.get("backup_id", "") not in ("", NO_BACKUP)]
    for node in nodes:
        is_unsaved = node is leader and node["id"] not in makers and not describe_backup(node)
        may_lead_without = node.get("backup_id") == NO_BACKUP and node.get("membership") not in ("learner", "removed")
        if backup is not None and (is_unsaved or (node["id"] == backup.node_id and misses_backup(node, backup.id))):
            yield Fault(node["id"], summary, f"process {node['process_id']} runs it without the site's URL", advice)
        elif makers and (is_unsaved or may_lead_without):
            yield Fault(node["id"], summary, f"it has no URL although {makers[0]} has one", advice)


def _different_keys(nodes: Sequence[Mapping[str, Any]]) -> Iterator[Fault]:
    """Yield the sites for which two machines have no secret key in common. A key in the fallbacks counts too."""
    sites: dict[str, dict[str, set[str]]] = {}
    for node in nodes:
        for entry in node.get("site_keys", ()):
            key, _, site = entry.partition(" ")
            sites.setdefault(site, {}).setdefault(node["id"], set()).add(key)
    advice = (
        "give all machines the same SECRET_KEY, and restart the site. If these are different sites, name each in its"
        " setting SITE (docs/reference/settings.md)"
    )
    for site, keys in sites.items():
        pairs = [f"{one} and {other}" for one, other in combinations(keys, 2) if keys[one].isdisjoint(keys[other])]
        if pairs:
            detail = f"{pairs[0]} share no logins, sessions or caches"
            yield Fault("cluster", f"the machines of the site {site} have different SECRET_KEYs", detail, advice)


def _different_apps(nodes: Sequence[Mapping[str, Any]]) -> Iterator[Fault]:
    """Yield a fault if the declared names differ. The names of classes may differ during the deploy of a new name."""
    declaring = [node for node in nodes if node.get("declared_name")]
    if len({node["declared_name"] for node in declaring}) > 1:
        advice = (
            "stop each member that has the wrong app, and replace it by a new member (docs/operations/membership.md)"
        )
        yield Fault("cluster", "its members run different apps", describe_apps(declaring), advice)


def describe_apps(nodes: Sequence[Mapping[str, Any]]) -> str:
    """Describe which nodes run which app, as in "Stock named 'stock' on n1, n2"; "" if no node reports its app."""
    ids: dict[str, list[str]] = {}
    for node in nodes:
        if app := node.get("app"):
            name = node.get("declared_name")
            ids.setdefault(f"{app} named {name!r}" if name else app, []).append(node["id"])
    return "; ".join(f"{app} on {', '.join(running)}" for app, running in ids.items())


def describe_backup(node: Mapping[str, Any]) -> str:
    """Describe the continuous backup according to a node's status; "" if the cluster has none."""
    seconds = node.get("backup_age_seconds", 0)
    age = f"the newest saved write is {seconds:.0f} s old" if seconds else ""
    return "; ".join(filter(None, [age, node.get("backup_error")]))


def _absent_machines(
    leader: Mapping[str, Any], nodes: Sequence[Mapping[str, Any]], listed_ids: Collection[str]
) -> Iterator[Fault]:
    """Yield the machines that are no voters, although `listed_ids` or the list of a member names them.

    Beside VOTERS_MIN voters, a list may name learners and removed founders (docs/operations/membership.md). One of two
    machines may be a learner too, because two voters tolerate no more failures than one.
    """
    members = {leader["id"], *(peer["id"] for peer in leader["peers"])}
    learners = {peer["id"] for peer in leader["peers"] if not peer["voter"]}
    voters = members - learners
    lists = {f"the list of {node['id']}": node.get("listed_ids", ()) for node in nodes if node["id"] in members}
    lists["the site's list"] = listed_ids
    listed = {id for ids in lists.values() for id in ids}
    absent = listed - voters
    if len(voters) >= VOTERS_MIN or len(listed) < VOTERS_MIN:
        absent -= learners
    if len(voters) >= VOTERS_MIN:
        absent -= {id for node in nodes if node.get("lists_founders") for id in node["listed_ids"]}
    for id in sorted(absent):
        detail = next(f"{source} names it" for source, ids in lists.items() if id in ids)
        if id in learners:
            advice = f"start each listed machine. If all of them run and {id} stays a learner, run geraft promote {id}"
            yield Fault(id, "it is only a learner", detail, advice)
        else:
            advice = (
                "start each listed machine with the same list and secret, and check the firewalls in between. If a"
                " machine has left for good, delete it from the list and restart the nodes"
            )
            yield Fault(id, "it is no member", detail, advice)


def _other_clusters(members: Sequence[Mapping[str, Any]]) -> Iterator[Fault]:
    """Yield the members that differ from most others in their cluster, or else the copies of a member."""
    named = [node for node in members if node.get("identity")]
    # A restored node reports the generation of its backup until an election.
    dated = [node for node in named if node["term"] > 1]
    for key, nodes in (("cluster_id", members), ("identity", named), ("generation", dated)):
        if len(counts := Counter(node[key] for node in nodes)) > 1:
            usual = next(node for node in nodes if counts[node[key]] == max(counts.values()))
            for node in nodes:
                if node[key] != usual[key]:
                    values = f"{node[key]} at {node['address']}, and {usual[key]} at {usual['address']}"
                    yield Fault(node["id"], "it belongs to another cluster", f"{key} is {values}", OF_TWO)
            return
    for id, count in Counter(node["id"] for node in members).items():
        if count > 1:
            addresses = ", ".join(node["address"] for node in members if node["id"] == id)
            yield Fault(id, f"it runs {count} times, as copies of one directory do", addresses, OF_TWO)

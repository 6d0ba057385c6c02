"""Checks a running cluster, using the status that the members report about themselves and each other."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Any, NamedTuple

from geraft.common.versions import describe_cluster_level, describe_releases
from geraft.config import Setting
from geraft.doctor import clocks
from geraft.doctor.faults import Fault, faults_in
from geraft.doctor.findings import Finding, with_unit
from geraft.names import has_host_name
from geraft.transport.protocol.resolver import lookup_failure

LOOKUP_ADVICE = "check the host name, and the name server of this machine"
APPLY_LAG_MAX = 10_000
"""Maximum number of committed entries that a healthy member has not applied yet."""
FEED_LAG_MAX = 1_000_000
"""Largest lag of a feed's consumer, in entries, that is not reported. The cluster must keep these entries in its
log."""
LOG_ENTRIES_MAX = 2_000_000
"""Largest log length, in entries, that is not reported. Replaying such a log at a start takes about ten seconds."""
ANSWERS_PER_ELECTION_TIMEOUT = 10
"""Minimum number of round trips to a member that should fit into the election timeout."""


class MemberReport(NamedTuple):
    """State of one member."""

    status: Mapping[str, Any]
    """Fields of the member's NodeStatus, or only id, address and error if the member does not answer."""
    settings: Sequence[Setting] = ()
    answer_seconds: float = 0.0
    """Round-trip time to the member: the shortest of several measurements."""
    unreached: Mapping[str, str] = MappingProxyType({})
    """Connection errors by member id, for the members whose ports this member can't reach."""

    @property
    def id(self) -> str:
        return str(self.status["id"] or self.status["address"])

    @property
    def answers(self) -> bool:
        return "error" not in self.status

    @property
    def error(self) -> str:
        """Why the member does not answer, without the address at the beginning of the message."""
        return str(self.status["error"]).removeprefix(f"{self.status['address']}: ")


def check(members: Sequence[MemberReport], faults: Sequence[Fault] | None = None) -> Iterator[Finding]:
    """Yield the problems that the reports of all members show.

    faults: the faults that a second survey has confirmed. By default, all faults in the reports count.
    """
    up = [member for member in members if member.answers]
    if not up:
        reasons = "; ".join(f"{member.status['address']}: {member.error}" for member in members)
        is_unresolved = any(lookup_failure(member.status["address"]) for member in members)
        advice = LOOKUP_ADVICE if is_unresolved else "start them, and check the firewalls in between"
        yield Finding("cluster", f"no member answers ({reasons})", advice)
        return
    for member in members:
        if not member.answers and "other_cluster" not in member.status:
            yield Finding(
                member.id,
                f"it does not answer at {member.status['address']}: {member.error}",
                LOOKUP_ADVICE
                if lookup_failure(member.status["address"])
                else "start it, and check the firewalls in between; if it is lost for good, use geraft remove-server",
            )
    for fault in faults_in([member.status for member in members]) if faults is None else faults:
        yield Finding(fault.about, fault.message, fault.advice)
    yield from _leader(up)
    yield from _ports(up)
    for member in up:
        yield from _node(member, max(one.status["commit_index"] for one in up))
        yield from _process(member)
    yield from _feeds(up)
    yield from clocks.check([member.status for member in up])
    yield from _releases(up)
    yield from _settings(up)
    yield from _timeouts(up)


def _leader(up: Sequence[MemberReport]) -> Iterator[Finding]:
    leader = next((member for member in up if member.status["role"] == "leader"), None)
    if leader is None:
        yield Finding(
            "cluster",
            f"there is no leader, so no write succeeds: {up[0].status['explanation']}",
            "start enough voters for a majority; if they are lost for good, see docs/operations/recovery.md",
        )
        return
    peers = leader.status["peers"]
    voters = 1 + sum(peer["voter"] for peer in peers)
    if voters % 2 == 0:
        yield Finding(
            "cluster",
            f"it has {voters} voters, which tolerate no more failures than {voters - 1} would",
            "add a voter with geraft add-server, or make one a learner with geraft demote",
            serious=voters == 2,
        )
    answering = {member.id for member in up}
    for peer in peers:
        if not peer["connected"] and peer["id"] in answering and not peer["refusal"]:  # a refusal is a fault
            reason = f": {leader.unreached[peer['id']]}" if peer["id"] in leader.unreached else ""
            yield Finding(
                peer["id"],
                f"it answers this command, but the leader {leader.id} can't connect to it at {peer['address']}{reason}",
                f"check whether {leader.id} can resolve that address, and then the firewalls between the two",
            )


def _ports(up: Sequence[MemberReport]) -> Iterator[Finding]:
    """Find members that can't connect to each other, which becomes a problem when one of them is elected.

    Members that are down are left out, as they were reported already.
    """
    leader = next((member for member in up if member.status["role"] == "leader"), None)
    reported = {peer["id"] for peer in leader.status["peers"] if not peer["connected"]} if leader else set()
    named = {member.id for member in up if has_host_name(member.status["address"])}
    for member in up:
        for id in sorted(member.unreached.keys() & {one.id for one in up}):
            if not (member is leader and id in reported):
                lookup_advice = f"if the lookup fails, repair the name server of {member.id}; otherwise "
                port_advice = f"open the port of {id} to it in the firewalls: one of them may become the leader"
                yield Finding(
                    member.id,
                    f"it can't reach {id}, which answers this command: {member.unreached[id]}",
                    lookup_advice + port_advice if id in named else port_advice,
                )


def _node(member: MemberReport, committed: int) -> Iterator[Finding]:
    status = member.status
    if status["state_error"]:
        yield Finding(
            member.id,
            "its state differs from that of the others, so it answers no reads and can't become the leader: its memory"
            " or disk is faulty, or a command of the app is not deterministic",
            f"let it fetch the state of another node: geraft snapshot {status['address']}. If that happens again, test"
            " its memory, and the app with geraft check-app",
        )
    elif status["apply_error"]:
        yield Finding(
            member.id,
            f"its app fails: {status['apply_error']}",
            "remove the cause; the node then continues by itself",
        )
    elif committed - status["last_applied"] > APPLY_LAG_MAX and not status["fetching_from"]:
        yield Finding(
            member.id,
            f"it still has to apply {committed - status['last_applied']:,} committed entries",
            "look at the load of its disk and processors: it applies entries more slowly than clients write them",
        )
    if difference := status.get("state_difference"):
        yield Finding(
            member.id,
            f"as the leader it finds that {difference}",
            "test the class with geraft check-app; then replace each member whose state is wrong by a new one",
        )
    if status["snapshot_error"] and not status["state_error"]:
        yield Finding(
            member.id,
            f"it can't create or read snapshots, so its log keeps growing: {status['snapshot_error']}",
            "remove the cause, then try geraft snapshot",
        )
    elif status["last_log_index"] - status["log_base_index"] > LOG_ENTRIES_MAX:
        entries = status["last_log_index"] - status["log_base_index"]
        yield Finding(
            member.id,
            f"its log holds {entries:,} entries, which it applies again at each start",
            "let it create snapshots: docs/toolkit/state-machine.md",
            serious=False,
        )


def _feeds(up: Sequence[MemberReport]) -> Iterator[Finding]:
    latest = max(up, key=lambda member: member.status["last_applied"])  # has the latest positions of all consumers
    for feed in latest.status["feeds"]:
        if feed["lag_entries"] > FEED_LAG_MAX:
            whose = f" of {feed['node_id']}" if feed["node_id"] else ""
            yield Finding(
                "feeds",
                f"the consumer of {feed['name']}{whose} is {feed['lag_entries']:,} entries behind, and the log is kept"
                " for it",
                f"start it again, or drop the feed: geraft feed drop {feed['name']}",
                serious=False,
            )


def _process(member: MemberReport) -> Iterator[Finding]:
    """Find problems of the process that runs an otherwise healthy node."""
    status = member.status
    if stalls := status["hub_stalls"]:
        often = "once" if stalls == 1 else f"{stalls} times"
        yield Finding(
            member.id,
            f"its process was blocked {often}, for {status['hub_stalled_seconds']:.0f} s in total",
            "look into its log, which names the blocking code; see docs/toolkit/signals.md",
            serious=False,
        )
    for receiver in status["receivers"]:
        if receiver["dropped"] or receiver["failed"]:
            yield Finding(
                member.id,
                f"the signal receiver {receiver['name']} has missed {receiver['dropped']} signals and raised"
                f" {receiver['failed']} exceptions",
                "let it return at once, and move slow work to a thread; the log has the exceptions",
                serious=False,
            )


def _is_level_held(up: Sequence[MemberReport]) -> bool:
    """Whether the setting feature_level_max of a member keeps the cluster below the level that its release supports."""
    level = max(member.status["feature_level"] for member in up)
    return any(max(level, one.status["feature_level_allowed"]) < one.status["feature_level_supported"] for one in up)


def _releases(up: Sequence[MemberReport]) -> Iterator[Finding]:
    levels = describe_cluster_level(member.status for member in up)
    if mixed := describe_releases({member.id: member.status["release"] for member in up}):
        yield Finding(
            "cluster",
            f"its members run different releases of geraft: {mixed} ({levels})",
            "complete the upgrade: docs/operations/upgrades.md",
            serious=False,
        )
    elif _is_level_held(up):
        yield Finding(
            "cluster",
            f"it has {levels}",
            "set feature_level_max=0 there as soon as you need no downgrade to the release before:"
            " docs/operations/upgrades.md",
            serious=False,
        )


def _settings(up: Sequence[MemberReport]) -> Iterator[Finding]:
    values: dict[str, dict[str, float]] = {}
    for member in up:
        for setting in member.settings:
            if setting.cluster:
                values.setdefault(setting.name, {})[member.id] = setting.value
    for name, by_id in values.items():
        if len(set(by_id.values())) > 1:
            found = ", ".join(f"{value:g} on {id}" for id, value in by_id.items())
            yield Finding(
                "settings",
                f"members differ in {name}, which must be equal: {found}",
                f"geraft config set {name}={max(by_id.values()):g}, and start all members with the same value",
            )


def _timeouts(up: Sequence[MemberReport]) -> Iterator[Finding]:
    slowest = max(up, key=lambda member: member.answer_seconds)
    wanted = ANSWERS_PER_ELECTION_TIMEOUT * slowest.answer_seconds
    shortest = min(
        (setting.value for one in up for setting in one.settings if setting.name == "election_timeout_seconds"),
        default=wanted,
    )
    if shortest < wanted:
        yield Finding(
            "settings",
            f"{slowest.id} takes {with_unit(slowest.answer_seconds, 's')} to answer, and followers start an election"
            f" after {shortest:g} s without a message of the leader",
            f"geraft config set election_timeout_seconds={wanted:.1g}, or find out why the network is slow",
        )

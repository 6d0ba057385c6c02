"""Scenario files: the history of a cluster as text, with the expected effects printed beside each command.

A file is a sequence of blocks, separated by blank lines. A block holds comment lines (#), then command lines, then
`----` and the output of the commands. `replay` carries out the commands on real Raft servers, in virtual time, over a
network that the scenario controls completely, and returns the text with the present output. A test compares the two
texts, or rewrites the file. After every step the invariants of core/invariants.py are checked. Commands are the methods
`do_*` of ScenarioRunner.
"""

from __future__ import annotations

import random
import shlex
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any

from virtual_server import VirtualServer

from geraft.core.effects import (
    Apply,
    CompactLog,
    Effect,
    InstallSnapshot,
    LeaderConfirmed,
    LeaderLost,
    LoadEntries,
    PeersChanged,
    Persist,
    RecordSnapshot,
    Role,
    Send,
)
from geraft.core.entries import NO_ENTRY, Ballot, EntryBatch, EntryId, EntryKind
from geraft.core.events import (
    Applied,
    AppStateDiverged,
    ChangeMembership,
    Event,
    PeerConnected,
    PeerDisconnected,
    PeerExited,
    ProcessHealth,
    Propose,
    ReadRequested,
    SnapshotCreated,
    SnapshotDamaged,
    SnapshotFetched,
    SnapshotFetchFailed,
    Tick,
    TransferRequested,
)
from geraft.core.invariants import ClusterHistory, check_logs_match
from geraft.core.membership import (
    AddServer,
    DemoteServer,
    Member,
    MembershipChange,
    PromoteServer,
    RemoveServer,
    ReplaceMembers,
)
from geraft.core.messages import (
    AppendEntries,
    Heartbeat,
    HeartbeatReply,
    OfferSnapshot,
    PeerMessage,
    RequestVote,
)
from geraft.core.raft import Raft
from geraft.core.settings import Settings
from geraft.storage.memory import Image
from geraft.testing.traces import kind_of, show_effect, show_entry, show_message, show_persist
from geraft.testing.virtual import bootstrap_batch, configuration_of

TICK_SECONDS = 0.05
DELIVERIES_MAX = 5000
"""Maximum number of deliveries in one command. Exceeding it means that two servers answer each other endlessly."""


class ScenarioError(Exception):
    """The scenario uses something that does not exist, such as an unknown command."""


@dataclass(slots=True)
class Block:
    comments: list[str] = field(default_factory=list)
    commands: list[str] = field(default_factory=list)
    output: list[str] = field(default_factory=list)


def parse(text: str) -> list[Block]:
    blocks = []
    for paragraph in text.strip("\n").split("\n\n"):
        block = Block()
        target = block.commands
        for line in paragraph.split("\n"):
            if target is block.commands and line.startswith("#"):
                block.comments.append(line)
            elif line == "----":
                target = block.output
            elif line.strip():
                target.append(line)
        blocks.append(block)
    return blocks


def render(blocks: Iterable[Block]) -> str:
    paragraphs = []
    for block in blocks:
        lines = [*block.comments, *block.commands]
        if block.commands:
            lines += ["----", *block.output]
        paragraphs.append("\n".join(lines))
    return "\n\n".join(paragraphs) + "\n"


def replay(text: str) -> str:
    """Carry out the scenario; return its text with the present output of the commands.

    Raises ScenarioError, and InvariantBroken if the servers violate an invariant of Raft.
    """
    story = ScenarioRunner()
    blocks = parse(text)
    for block in blocks:
        block.output = story.run_block(block.commands)
    return render(blocks)


class FixedChance(random.Random):
    """A fake random source that always returns the value at `fraction` (0 to 1) of the requested range."""

    fraction = 0.0

    def uniform(self, a: float, b: float) -> float:
        return a + (b - a) * self.fraction


@dataclass(frozen=True, slots=True)
class InFlight:
    sender: str
    receiver: str
    message: PeerMessage

    @property
    def link(self) -> tuple[str, str]:
        return self.sender, self.receiver


class ScenarioRunner:
    """The interpreter of a scenario: a cluster, and the commands that act on it. Servers are called 1, 2, 3, ..."""

    def __init__(self) -> None:
        self.settings = Settings()
        self.servers: dict[str, VirtualServer] = {}
        self.chance: dict[str, FixedChance] = {}
        self.history = ClusterHistory()
        self.network: list[InFlight] = []
        self.cut: set[tuple[str, str]] = set()
        self.held: set[tuple[str, str]] = set()
        self.stalled_disks: set[str] = set()
        self.stalled_apps: set[str] = set()
        self.unapplied: dict[str, list[int]] = {}
        self.images: dict[str, Image] = {}
        self.shown: set[str] = set()
        self.tokens = 0
        self.lines: list[str] = []

    def run_block(self, commands: Iterable[str]) -> list[str]:
        """Carry out the commands of one block; return the lines that they print, "ok" if none."""
        self.lines = []
        for line in commands:
            try:
                words = shlex.split(line)
            except ValueError as error:
                raise ScenarioError(f"{line!r}: {error}") from error
            quietly = words[:1] == ["quietly"]
            if quietly:
                words.pop(0)
            if not words:
                raise ScenarioError(f"{line!r}: a command is missing")
            command: Callable[..., None] | None = getattr(self, f"do_{words[0]}", None)
            if command is None:
                raise ScenarioError(f"no command is called {words[0]!r}")
            printed = len(self.lines)
            try:
                command(*words[1:])
            except (AttributeError, IndexError, KeyError, TypeError, ValueError) as error:
                raise ScenarioError(f"{line!r}: {error!r}") from error
            if quietly:
                del self.lines[printed:]
        check_logs_match(self._running())
        return self.lines or ["ok"]

    # Commands ---------------------------------------------------------------------------------------------------------

    def do_cluster(self, count: str, stores: str = "known") -> None:
        """cluster N [stores=unknown]: start N servers with the same first entry.

        That entry contains the ids of their stores, unless stores=unknown is given.
        """
        if self.servers:
            raise ScenarioError("a scenario can create only one cluster")
        names = [str(number) for number in range(1, int(count) + 1)]
        known = {"known": True, "stores=unknown": False}[stores]
        batch = bootstrap_batch(configuration_of({id: f"store{id}" if known else "" for id in names}))
        for position, id in enumerate(names):
            self.servers[id] = VirtualServer(id, f"store{id}", [batch])
            self.chance[id] = FixedChance()
            self.chance[id].fraction = position / len(names)
            self._start(id)

    def do_settings(self, *changes: str) -> None:
        """settings NAME=VALUE ...: set fields of core.settings.Settings; only before `cluster`."""
        values: dict[str, Any] = {}
        for change in changes:
            name, value = change.split("=")
            values[name] = type(getattr(self.settings, name))(value)
        self.settings = Settings(**values)

    def do_chance(self, id: str, fraction: str) -> None:
        """chance ID FRACTION: fix the server's random delays at this fraction of their range, from 0 to 1."""
        self.chance[id].fraction = float(fraction)

    def do_disk(self, id: str, verb: str, *words: str) -> None:
        """disk ID stalls | resumes: hold back the server's writes, or finish all of them.

        disk ID holds TERM... [ballot=TERM[:ID]]: start the server on a store with entries of these terms after the
        first one. TERM+ID is a configuration entry that adds a voter.
        """
        if verb == "stalls":
            self.stalled_disks.add(id)
        elif verb == "resumes":
            self.stalled_disks.discard(id)
            self._run_disk(id)
        elif verb == "holds":
            self.do_crash(id)
            self._fill_disk(id, words)
            self._start(id)
        else:
            raise ScenarioError(f"unknown action {verb!r} for a disk: use stalls, resumes or holds")

    def do_tick(self, ids: str, duration: str) -> None:
        """tick ID[,ID...]|all DURATION: advance only these servers' clocks, and deliver no message.

        DURATION: such as 0.3s, or heartbeat, or election_timeout.
        """
        for _ in self._moments(duration):
            for id in self._ids(ids):
                self._tick(id)

    def do_run(self, duration: str) -> None:
        """run DURATION: advance the clocks of all servers, and deliver messages as they are sent."""
        for _ in self._moments(duration):
            for id in self._ids("all"):
                self._tick(id)
            self._deliver_all()

    def do_elect(self, id: str) -> None:
        """elect ID: let time pass until this server is the leader.

        The server gets the shortest random delays, and the other servers get the longest.
        """
        for other, chance in self.chance.items():
            chance.fraction = 0.0 if other == id else 1.0
        for _ in range(400):
            for other in self._ids("all"):
                self._tick(other)
            self._deliver_all()
            if self._raft(id).role is Role.LEADER:
                return
        raise ScenarioError(f"{id} does not win an election within 20 s")

    def do_deliver(self, link: str = "all", kind: str = "", count: str = "") -> None:
        """deliver: deliver all messages, and those sent in response, until none is left.

        deliver A->B [KIND [COUNT]]: deliver only the messages that wait on this link, or the oldest COUNT of them.
        """
        if link == "all":
            self._deliver_all()
            return
        for packet in self._select(link, kind)[: int(count) if count else None]:
            self.network.remove(packet)
            self._arrive(packet)

    def do_duplicate(self, link: str, kind: str = "") -> None:
        """duplicate A->B [KIND]: messages that wait on this link will arrive twice."""
        self.network.extend(self._select(link, kind))

    def do_drop(self, link: str, kind: str = "") -> None:
        """drop A->B [KIND]: messages that wait on this link are lost."""
        for packet in self._select(link, kind):
            self.network.remove(packet)

    def do_forge(self, link: str, kind: str, *fields: str) -> None:
        """forge A->B KIND FIELD=VALUE ...: B receives this message, although no server sent it. A need not exist.

        KIND: Heartbeat, AppendEntries, OfferSnapshot or RequestVote. FIELD: term, and prev, entries, snapshot or
        last_entry as they are printed; entries=T.A..B is one batch of commands.
        """
        values = dict(field.split("=") for field in fields)
        sender, receiver = _link(link)
        known = self.servers.get(sender)
        store_id = known.store_id if known is not None else f"store{sender}"
        head: dict[str, Any] = {"sender": sender, "sender_store": store_id, "term": int(values["term"])}
        message: PeerMessage
        match kind:
            case "Heartbeat":
                message = Heartbeat(**head, commit_index=0, round=1)
            case "AppendEntries":
                batches = (_batch(values["entries"]),) if "entries" in values else ()
                message = AppendEntries(**head, prev=_entry(values["prev"]), batches=batches, commit_index=0)
            case "OfferSnapshot":
                message = OfferSnapshot(**head, last_entry=_entry(values["snapshot"]))
            case "RequestVote":
                forced = values.get("forced") == "yes"
                message = RequestVote(**head, last_entry=_entry(values["last_entry"]), forced=forced)
            case _:
                raise ScenarioError(f"a {kind} can't be forged")
        self._arrive(InFlight(sender, receiver, message))

    def do_hold(self, *links: str) -> None:
        """hold A->B ...: messages on these links wait until the link is released, or named in a deliver command."""
        self.held.update(map(_link, links))

    def do_release(self, *links: str) -> None:
        """release A->B ...: messages on these links flow again."""
        self.held.difference_update(map(_link, links))

    def do_partition(self, *ids: str) -> None:
        """partition ID...: these servers reach only each other; messages between them and the others are lost."""
        inside = set(ids)
        for one in self.servers:
            for other in self.servers:
                if (one in inside) != (other in inside):
                    self.cut.add((one, other))

    def do_cut(self, *links: str) -> None:
        """cut A->B ...: messages in this direction are lost."""
        self.cut.update(map(_link, links))

    def do_heal(self) -> None:
        """heal: every link works again."""
        self.cut.clear()

    def do_connect(self, id: str, peer: str) -> None:
        """connect ID PEER: report to server ID that its streams to PEER broke and were opened again."""
        self._step(id, PeerDisconnected(peer=peer))
        self._step(id, PeerConnected(peer=peer))

    def do_gone(self, peer: str, *ids: str) -> None:
        """gone PEER ID...: these servers detect that the process of the peer has ended."""
        for id in ids:
            self._step(id, PeerExited(peer=peer))

    def do_propose(self, id: str, *commands: str) -> None:
        """propose ID COMMAND...: propose the commands to this server as one batch."""
        self._step(id, Propose(token=self._token(), commands=tuple(command.encode() for command in commands)))

    def do_read(self, id: str, lease: str = "") -> None:
        """read ID [lease]: request a linearizable read, or a lease read, from this server."""
        self._step(id, ReadRequested(token=self._token(), lease=lease == "lease"))

    def do_transfer(self, id: str, target: str = "") -> None:
        """transfer ID [TARGET]: hand leadership over."""
        self._step(id, TransferRequested(token=self._token(), target=target))

    def do_server(self, id: str) -> None:
        """server ID: start one more server with an empty store. It is not a member yet."""
        if id in self.servers:
            raise ScenarioError(f"there is a server {id} already")
        self.servers[id] = VirtualServer(id, f"store{id}", [])
        self.servers[id].clock_seconds = max(server.clock_seconds for server in self.servers.values())
        self.chance[id] = FixedChance()
        self._start(id)

    def do_add(self, id: str, server: str, learner: str = "") -> None:
        """add ID SERVER [learner]: ask server ID to add SERVER to the cluster."""
        self._change(id, AddServer(id=server, address=f"{server}.test:1", learner=learner == "learner"))

    def do_remove(self, id: str, server: str) -> None:
        """remove ID SERVER: ask server ID to remove SERVER from the cluster."""
        self._change(id, RemoveServer(id=server))

    def do_promote(self, id: str, server: str) -> None:
        """promote ID SERVER: ask server ID to make SERVER a voter."""
        self._change(id, PromoteServer(id=server))

    def do_demote(self, id: str, server: str) -> None:
        """demote ID SERVER: ask server ID to make SERVER a learner."""
        self._change(id, DemoteServer(id=server))

    def do_members(self, id: str, voters: str, learners: str = "") -> None:
        """members ID VOTER,... [LEARNER,...]: ask server ID to make these the members, and no others."""

        def named(ids: str) -> tuple[Member, ...]:
            known = self._raft(id).configuration.members
            return tuple(Member(one, "" if one in known else f"{one}.test:1") for one in ids.split(",") if one)

        self._change(id, ReplaceMembers(voters=named(voters), learners=named(learners)))

    def _change(self, id: str, change: MembershipChange) -> None:
        self._step(id, ChangeMembership(token=self._token(), change=change, timeout_seconds=30.0))

    def do_snapshot(self, id: str, index: str = "") -> None:
        """snapshot ID [INDEX]: the server's app has made a snapshot, by default of all entries that it has applied."""
        made = int(index) if index else self._raft(id).last_applied
        self._step(id, SnapshotCreated(index=made, size_bytes=100, checksum=made))

    def do_damage(self, id: str, entry: str) -> None:
        """damage ID TERM.INDEX: the server finds that it can no longer read this snapshot of its own."""
        term, _, index = entry.partition(".")
        self._step(id, SnapshotDamaged(last_entry=EntryId(int(term), int(index))))

    def do_fetch(self, id: str, outcome: str = "done") -> None:
        """fetch ID [fails]: the server's current fetch of a snapshot completes, or fails."""
        fetch = self._raft(id).snapshots.fetching
        if fetch is None:
            raise ScenarioError(f"{id} fetches no snapshot")
        self.do_fetched(id, fetch.leader, f"{fetch.last_entry.term}.{fetch.last_entry.index}", outcome)

    def do_fetched(self, id: str, leader: str, entry: str, outcome: str = "done") -> None:
        """fetched ID LEADER TERM.INDEX [fails]: the named fetch completes or fails, even if the server has abandoned
        it.
        """
        term, _, index = entry.partition(".")
        last_entry = EntryId(int(term), int(index))
        if outcome == "fails":
            self._step(id, SnapshotFetchFailed(leader=leader, last_entry=last_entry))
        else:
            self._step(id, SnapshotFetched(leader=leader, snapshot=self.servers[leader].catalogue[last_entry]))

    def do_app(self, id: str, verb: str) -> None:
        """app ID stalls | resumes: the server's app stops applying entries, or applies all entries that wait."""
        if verb == "stalls":
            self.stalled_apps.add(id)
            return
        self.stalled_apps.discard(id)
        for index in self.unapplied.pop(id, []):
            self._step(id, Applied(index=index))

    def do_crash(self, *ids: str) -> None:
        """crash ID...: the servers lose their memory, and all data that their disks have not written."""
        for id in ids:
            self.servers[id].crash()
            self.stalled_disks.discard(id)
            self.stalled_apps.discard(id)
            self.unapplied.pop(id, None)

    def do_restart(self, *ids: str) -> None:
        """restart ID...: start the servers from the contents of their disks."""
        for id in ids:
            self._start(id)

    def do_wipe(self, id: str) -> None:
        """wipe ID: the server loses its store, and starts on a new store with the same bootstrap entry."""
        server = self.servers[id]
        server.crash()
        first = bootstrap_batch(configuration_of(dict.fromkeys(self.servers, "")))
        self.servers[id] = VirtualServer(id, f"store{id}-new", [first])
        self.servers[id].clock_seconds = server.clock_seconds
        # forget the recorded votes and terms: the wiped server has lost its own, and would contradict them
        self.history = ClusterHistory()
        self._start(id)

    def do_empty(self, id: str) -> None:
        """empty ID: the server loses its store, and starts as a newcomer on an empty one."""
        lost = self.servers[id]
        lost.crash()
        server = self.servers[id] = VirtualServer(id, f"{lost.store_id}-new", [])
        server.clock_seconds, server.is_newcomer = lost.clock_seconds, True
        self._start(id)

    def do_replace(self, id: str, server: str) -> None:
        """replace ID SERVER: SERVER, whose store is now empty, asks server ID to remove the old member named SERVER.

        If that member was already removed, SERVER asks to be added.
        """
        store_id = self.servers[server].store_id
        if server in self._raft(id).configuration.members:
            self._change(id, RemoveServer(id=server, replaced_by=store_id))
        else:
            self._change(id, AddServer(id=server, address=f"{server}.test:1", store_id=store_id, learner=True))

    def do_copy(self, id: str) -> None:
        """copy ID: save an image of the server's disk."""
        self.images[id] = self.servers[id].storage.image()

    def do_return(self, id: str) -> None:
        """return ID: start the server from the saved image of its disk, which lacks all later changes."""
        self.do_crash(id)
        self.servers[id].put_back(self.images[id])
        self._start(id)

    def do_health(self, id: str, *known: str) -> None:
        """health ID [starved] [needs_exclusive_lease]: set these conditions of the server's process from now on."""
        flags: dict[str, Any] = dict.fromkeys(known, True)
        self._step(id, ProcessHealth(**flags))

    def do_quarantine(self, id: str) -> None:
        """quarantine ID: the server's app finds that its state differs from that of a majority."""
        self._step(id, AppStateDiverged(index=self._raft(id).last_applied))

    def do_show(self, what: str) -> None:
        """show heartbeats | sole_leader: print heartbeats, or whether a leader is certain to be the only one."""
        self.shown.add(_hidden(what))

    def do_hide(self, what: str) -> None:
        """hide heartbeats | sole_leader: stop printing this output. Both kinds are hidden at first."""
        self.shown.discard(_hidden(what))

    def do_status(self, ids: str = "all") -> None:
        """status [ID,...]: role, term, vote, log and commit index."""
        for id in self._ids(ids):
            raft = self._raft(id)
            self.lines.append(
                f"{id} {raft.role.value} term={raft.term} vote={raft.voted_for or '-'} leader={raft.leader_id or '-'}"
                f" commit={raft.commit_index} log={_show_terms(raft)}"
            )

    def do_progress(self, id: str) -> None:
        """progress ID: print this leader's replication state for each follower."""
        leader = self._raft(id).leadership
        for peer, progress in leader.progress.items() if leader is not None else ():
            self.lines.append(
                f"{id}: {peer} {progress.state.value} match={progress.match_index} next={progress.next_index}"
                f" inflight={len(progress.inflight)}"
            )

    # Time, network, disk ----------------------------------------------------------------------------------------------

    def _moments(self, duration: str) -> Iterator[float]:
        named = {
            "heartbeat": self.settings.heartbeat_interval_seconds,
            "election_timeout": self.settings.election_timeout_seconds,
        }
        seconds = named[duration] if duration in named else float(duration.removesuffix("s"))
        for _ in range(round(seconds / TICK_SECONDS)):
            yield TICK_SECONDS

    def _tick(self, id: str) -> None:
        server = self.servers[id]
        server.clock_seconds += TICK_SECONDS
        self._step(id, Tick(now_seconds=server.clock_seconds))

    def _deliver_all(self) -> None:
        for _ in range(DELIVERIES_MAX):
            packet = next((packet for packet in self.network if packet.link not in self.held), None)
            if packet is None:
                return
            self.network.remove(packet)
            self._arrive(packet)
        raise ScenarioError(f"servers keep sending after {DELIVERIES_MAX} messages")

    def _arrive(self, packet: InFlight) -> None:
        if self.servers[packet.receiver].raft is not None:
            self._step(packet.receiver, packet.message)

    def _select(self, link: str, kind: str) -> list[InFlight]:
        selected = [
            packet
            for packet in self.network
            if packet.link == _link(link) and (not kind or kind_of(packet.message) == kind)
        ]
        if not selected:
            raise ScenarioError(f"nothing{' of kind ' + kind if kind else ''} waits on {link}")
        return selected

    def _run_disk(self, id: str) -> None:
        server = self.servers[id]
        while server.for_disk and id not in self.stalled_disks:
            sends, events = server.write_next()
            for send in sends:
                self._send(id, send)
            for event in events:
                self._step(id, event)

    def _start(self, id: str) -> None:
        if self.servers[id].raft is not None:
            raise ScenarioError(f"{id} runs already: crash it first")
        self.history.restarted(id, self.servers[id].ballot)
        self.servers[id].start(self.settings, self.chance[id])

    def _fill_disk(self, id: str, words: Iterable[str]) -> None:
        index, ballot = 2, Ballot(0)
        configuration = configuration_of({name: server.store_id for name, server in self.servers.items()})
        batches = []
        for word in words:
            if word.startswith("ballot="):
                term, _, voted_for = word.removeprefix("ballot=").partition(":")
                ballot = Ballot(int(term), voted_for)
                continue
            term, _, added = word.partition("+")
            if added:
                stores = {member.id: member.store_id for member in configuration.voters}
                configuration = configuration_of({**stores, added: f"store{added}"})
            batches.append(
                EntryBatch(
                    term=int(term),
                    first_index=index,
                    kind=EntryKind.CONFIGURATION if added else EntryKind.COMMAND,
                    commands=(b"" if added else f"{term}.{index}".encode(),),
                    configuration=configuration if added else None,
                )
            )
            index += 1
        self.servers[id].write(ballot, batches)

    def _token(self) -> int:
        self.tokens += 1
        return self.tokens

    def _ids(self, ids: str) -> list[str]:
        wanted = list(self.servers) if ids == "all" else ids.split(",")
        return [id for id in wanted if self.servers[id].raft is not None]

    def _running(self) -> list[Raft]:
        return [server.raft for server in self.servers.values() if server.raft is not None]

    def _raft(self, id: str) -> Raft:
        raft = self.servers[id].raft
        if raft is None:
            raise ScenarioError(f"{id} is down")
        return raft

    # Effects ----------------------------------------------------------------------------------------------------------

    def _step(self, id: str, event: Event) -> None:
        raft = self._raft(id)
        effects = raft.step(event)
        self.history.check(raft)
        for effect in effects:
            self._carry_out(id, effect)

    def _carry_out(self, id: str, effect: Effect) -> None:
        match effect:
            case Send():
                self._send(id, effect)
            case Persist():
                stalled = id in self.stalled_disks
                if effect.ballot or effect.batches or effect.reset or stalled:
                    self.lines.append(f"{id} writes {show_persist(effect)}{' (stalled)' if stalled else ''}")
                self.servers[id].for_disk.append(effect)
                self._run_disk(id)
            case RecordSnapshot() | CompactLog():
                self.lines.append(f"{id} {show_effect(effect)}")
                self.servers[id].for_disk.append(effect)
                self._run_disk(id)
            case Apply() | InstallSnapshot():
                if isinstance(effect, InstallSnapshot):
                    self.lines.append(f"{id} {show_effect(effect)}")
                index = effect.last_index if isinstance(effect, Apply) else effect.snapshot.index
                if id in self.stalled_apps:
                    self.unapplied.setdefault(id, []).append(index)
                else:
                    self._step(id, Applied(index=index))
            case LoadEntries():
                self.lines.append(f"{id} loads {effect.first_index}..{effect.last_index} for {effect.peer}")
                self._step(id, self.servers[id].load(effect))
            case PeersChanged():
                pass
            case LeaderConfirmed() | LeaderLost() if "sole_leader" not in self.shown:
                pass
            case _:
                self.lines.append(f"{id} {show_effect(effect)}")

    def _send(self, id: str, send: Send) -> None:
        packet = InFlight(id, send.to, send.message)
        lost = packet.link in self.cut or send.to not in self.servers
        if "heartbeats" in self.shown or not isinstance(send.message, Heartbeat | HeartbeatReply):
            self.lines.append(f"{id}->{send.to} {show_message(send.message)}{' (lost)' if lost else ''}")
        if not lost:
            self.network.append(packet)


def _hidden(what: str) -> str:
    """Check the name of an output that is hidden by default. Raises KeyError for any other."""
    return {"heartbeats": "heartbeats", "sole_leader": "sole_leader"}[what]


def _link(text: str) -> tuple[str, str]:
    sender, _, receiver = text.partition("->")
    return sender, receiver


def _entry(text: str) -> EntryId:
    term, index = text.split(".")
    return EntryId(int(term), int(index))


def _batch(text: str) -> EntryBatch:
    first, _, last = text.partition("..")
    term, first_index = _entry(first)
    count = int(last or first_index) - first_index + 1
    return EntryBatch(term=term, first_index=first_index, kind=EntryKind.COMMAND, commands=(b"forged",) * count)


def _show_terms(raft: Raft) -> str:
    log = raft.log
    entries = [f"{log.term_at(index)}.{index}" for index in range(log.base.index + 1, log.last_entry.index + 1)]
    return ",".join([f"[{show_entry(log.base)}]", *entries] if log.base != NO_ENTRY else entries)

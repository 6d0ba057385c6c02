"""Fault injection for a simulated cluster: single faults and storms.

A storm is a planned sequence of faults that causes a rare order of events.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable
from dataclasses import replace

from geraft.calls.requests import TransferRequest
from geraft.core.effects import Role
from geraft.core.events import PeerConnected, PeerDisconnected, PeerExited
from geraft.core.membership import (
    AddServer,
    DemoteServer,
    MembershipChange,
    PromoteServer,
    RemoveServer,
    ReplaceMembers,
)
from geraft.core.messages import AppendEntries, PeerMessage, RequestVoteReply
from geraft.core.raft import Raft
from geraft.core.settings import Settings
from geraft.testing.simulation.faults import Faults
from geraft.testing.simulation.server import SimulatedServer
from geraft.testing.simulation.world import Injector, World

Link = tuple[str, str]

LONGEST_ELECTION_TIMEOUT_SECONDS = 1.6
"""Longest election timeout that a fault sets on a server."""
NOBODY = "9"
"""Id of a server that was never started. Some membership requests name it."""


class FaultInjector(Injector):
    """Injects faults into a cluster between `begin` and `end`.

    loss: the share of messages that get lost. is_active: whether faults still occur.
    """

    def __init__(self, world: World, servers: dict[str, SimulatedServer], faults: Faults) -> None:
        self.world = world
        self.servers = servers
        self.faults = faults
        self.is_active = False
        self.loss = 0.0
        self.slow_disks: dict[str, float] = {}
        self._rng = world.rng
        self._endings = random.Random(f"endings {world.seed}")
        self._cuts: dict[int, frozenset[Link]] = {}
        self._cut: frozenset[Link] = frozenset()
        self._cut_number = 0
        self._held: dict[Link, list[tuple[str, PeerMessage]]] = {}
        self._held_entries: dict[Link, list[tuple[str, PeerMessage]]] = {}
        self._young_leaders_die_until = 0.0
        self._voters_die_until = 0.0
        self._successor_dies = ""  # the leader whose successor crashes soon after its election
        self._ends_with_candidate = False
        self._kept_out = ""  # the leader that stays paused until another server could win an election

    def begin(self) -> None:
        self.is_active = True
        self.world.at(self._until_next() * self._rng.random(), self._inject)
        if self.faults.storms and self.faults.crashes and self._rng.random() < 0.3:
            self._young_leaders_die_until = self._rng.uniform(0, 4)  # includes the first leader
        self._ends_with_candidate = self.faults.partitions and self._rng.random() < 0.3

    def end(self) -> None:
        """End all faults: restore links and disk speed, and deliver the messages that were held back.

        Paused servers and broken disks are left to the Simulation, which resumes and repairs them.
        """
        self.is_active = False
        self.loss = 0.0
        self.slow_disks.clear()
        self._young_leaders_die_until = self._voters_die_until = 0.0
        self._successor_dies = self._kept_out = ""
        self.heal_all()
        for link in sorted(self._held):
            self._deliver_held_messages(link)
        for link in sorted(self._held_entries):
            self._deliver_held_entries(link)

    def reaches(self, sender: str, to: str) -> bool:
        return (sender, to) not in self._cut and (not self.loss or self._rng.random() >= self.loss)

    def holds_back(self, sender: str, to: str, message: PeerMessage) -> bool:
        if type(message) is AppendEntries and message.batches:
            entries = self._held_entries.get((sender, to))
            if entries is not None:
                entries.append((to, message))
                return True
        if self._kept_out and type(message) is RequestVoteReply and message.pre_vote and message.granted:
            self._bring_leader_back(sender, to)
        held = self._held.get((sender, to))
        if held is None:
            return False
        held.append((to, message))
        return True

    def delay(self, latency: float) -> float:
        rng = self._rng
        delay = latency * (0.5 + rng.random())
        if self.is_active and rng.random() < 0.03:
            delay += min(rng.expovariate(2.0), 2.5)
        return delay

    # One fault --------------------------------------------------------------------------------------------------------

    def _until_next(self) -> float:
        return self._rng.expovariate(self.faults.per_second)

    def _inject(self) -> None:
        if not self.is_active:
            return
        world, faults, rng = self.world, self.faults, self._rng
        victims = world.leaders() if rng.random() < 0.5 else list(self.servers)
        victim = self.servers[rng.choice(victims or list(self.servers))]
        several = len(self.servers) > 1
        kinds: list[tuple[bool, Callable[[SimulatedServer], None]]] = [
            (faults.crashes, self._crash),
            (faults.crashes, self._crash_all),
            (faults.pauses, self._pause),
            (faults.partitions and several, self._partition),
            (faults.partitions and several, self._partition),
            (faults.loss, self._lose),
            (faults.disks, self._inject_disk_fault),
            (faults.transfers, self._transfer),
            (faults.transfers, self._transfer),
            (faults.app_errors, self._inject_app_errors),
            (faults.snapshots and world.folds, self._ask_for_snapshot),
            (faults.tunings, self._tune),
            (faults.members, self._change_members),
            (faults.members, self._change_members),
            (faults.members, self._change_members),
            (faults.storms and faults.crashes, self._young_leaders_die),
            (faults.storms and faults.crashes, self._voters_die),
            (faults.storms and faults.crashes, self._restart_each),
            (faults.storms and faults.crashes and several, self._restart_beside_one_cut_off),
            (faults.storms and faults.tunings and several, self._tune_and_cut_leader_off),
            (faults.storms and faults.tunings and several, self._tune_and_cut_leader_off),
            (faults.storms and faults.reordering and several, self._hold_entries),
            (faults.storms and faults.partitions and several, self._isolate_again_and_again),
            (faults.storms and faults.partitions and several, self._cut_off_writing_leader),
            (faults.storms and faults.partitions and several, self._cut_off_writing_leader),
            (faults.storms and faults.disks and several, self._outpace_disk),
            (faults.storms and faults.reordering and several, self._hold_messages),
        ]
        allowed = [kind for allowed, kind in kinds if allowed]
        if allowed:
            rng.choice(allowed)(victim)
        world.at(self._until_next(), self._inject)

    def _crash(self, victim: SimulatedServer) -> None:
        if victim.raft is None:
            return
        if self._rng.random() < 0.5:
            victim.effects_to_crash = self._rng.randrange(8)
        else:
            victim.crash()
            self.world.restart_later(victim)

    def _crash_soon(self, victim: SimulatedServer, back_after: float) -> None:
        if victim.raft is not None and self.is_active:
            victim.crash()
            self.world.at(back_after, self.world.start, victim)

    def _crash_all(self, victim: SimulatedServer) -> None:
        """Cut the power of a majority or of all servers."""
        servers = list(self.servers.values())
        for server in self._rng.sample(servers, self._rng.randint(len(servers) // 2 + 1, len(servers))):
            if server.raft is not None:
                server.crash()
                self.world.at(self._rng.uniform(0.05, 1.0), self.world.start, server)

    def _pause(self, victim: SimulatedServer) -> None:
        victim.pause(self._rng.uniform(0, 3))

    def _partition(self, victim: SimulatedServer) -> None:
        rng, names = self._rng, list(self.servers)
        other = rng.choice([id for id in names if id != victim.id])
        side = {victim.id, other} if rng.random() < 0.3 else {victim.id}
        across = [(a, b) for a in names for b in names if (a in side) != (b in side)]
        links = rng.choice(
            [
                {(victim.id, other)},
                {(victim.id, other), (other, victim.id)},
                set(across),
                set(across),
                {(a, b) for a, b in across if a in side},
                {(a, b) for a, b in across if b in side},
            ]
        )
        self.cut(links, rng.uniform(0.2, 5.0))

    def cut(self, links: Iterable[Link], seconds: float) -> None:
        """Lose all messages on these links for the given time."""
        self._cut_number += 1
        self._cuts[self._cut_number] = links = frozenset(links)
        self._cut = frozenset().union(*self._cuts.values())
        self.world.log("", "cut: " + " ".join(f"{a}->{b}" for a, b in sorted(links)))
        if self._rng.random() < 0.5:
            for a, b in sorted(links):
                self._report_stream(a, PeerDisconnected(peer=b))
        if self._endings.random() < 0.3:  # as if a firewall refused connections to the peer
            for a, b in sorted(links):
                if (b, a) in links:
                    self._send_process_end(a, b)
        self.world.at(seconds, self._heal, self._cut_number)

    def _heal(self, number: int) -> None:
        links = self._cuts.pop(number, frozenset())
        self._cut = frozenset().union(*self._cuts.values())
        links -= self._cut
        if links:
            self.world.log("", "work again: " + " ".join(f"{a}->{b}" for a, b in sorted(links)))
        for a, b in sorted(links):
            self._report_stream(a, PeerConnected(peer=b))

    def heal_all(self) -> None:
        for number in list(self._cuts):
            self._heal(number)

    def around(self, id: str) -> list[Link]:
        """Return all links to and from a server."""
        return [link for other in self.servers if other != id for link in ((id, other), (other, id))]

    def process_ended(self, id: str) -> None:
        for other in self.servers:
            if other != id and not {(other, id), (id, other)} & self._cut and self._endings.random() < 0.8:
                self._send_process_end(other, id)

    def _send_process_end(self, id: str, peer: str) -> None:
        server = self.servers[id]
        if server.raft is not None:
            self.world.count("a server detected the end of a process")
            server.later(self._endings.random() * 0.1, self._receive_process_end, server, peer)

    def _receive_process_end(self, server: SimulatedServer, peer: str) -> None:
        server.put(PeerExited(peer=peer))
        server.tick_soon()

    def _report_stream(self, id: str, event: PeerConnected | PeerDisconnected) -> None:
        server = self.servers[id]
        if server.raft is not None:
            server.later(self._rng.random() * 0.1, server.put, event)

    def _lose(self, _: SimulatedServer) -> None:
        self.loss = self._rng.choice((0.0, 0.05, 0.1, 0.4))
        self.world.log("", f"messages are lost: {self.loss:.0%}")

    def _inject_disk_fault(self, victim: SimulatedServer) -> None:
        if victim.raft is not None and self.world.chance.random() < 0.5:
            self.world.count("snapshot damaged while its server runs", victim.damage_newest(victim.disk.state))
        if self._rng.random() < 0.2:
            self.world.log(victim.id, "has a disk that fails")
            victim.disk.broken = True
            return
        self._slow_down(victim, self._rng.choice((0.05, 0.3, 2.0, 15.0)), self._rng.uniform(0.5, 4.0))

    def _slow_down(self, victim: SimulatedServer, slow: float, seconds: float) -> None:
        self.world.log(victim.id, f"has a disk that takes up to {slow} s")
        self.slow_disks[victim.id] = slow
        self.world.at(seconds, self.slow_disks.pop, victim.id, None)

    def _transfer(self, victim: SimulatedServer) -> None:
        self.transfer(victim, self._rng.choice(["", *self.servers]))

    def transfer(self, victim: SimulatedServer, target: str) -> None:
        """Ask a server to hand its leadership to the target; "" for any voter."""
        if victim.raft is not None:
            self.world.log(victim.id, f"is asked to hand leadership to {target or 'anyone'}")
            transfer = TransferRequest(target, victim.clock() + self.world.patience_seconds / 2)
            transfer.block_whole_thread()  # so the reply completes it, whatever hub this thread has
            victim.at_once(self._ask_for_transfer, victim, transfer)

    def _ask_for_transfer(self, victim: SimulatedServer, transfer: TransferRequest) -> None:
        """Request a leadership transfer.

        The request is recorded only when it reaches the node, because a lost request needs no answer.
        """
        victim.transfers.append((self.world.now, transfer))
        victim.put(transfer)

    def _inject_app_errors(self, victim: SimulatedServer) -> None:
        victim.app_errors_due = self._rng.randint(1, 3)

    def _ask_for_snapshot(self, victim: SimulatedServer) -> None:
        if victim.raft is not None:
            self.world.log(victim.id, "is asked for a snapshot")
            victim.at_once(victim.take_snapshot)

    def settings_of(self, id: str) -> Settings:
        """Return the settings for the next start of a server. They may have changed while the server was down."""
        settings = self.world.settings
        chance = random.Random(
            f"settings {self.world.seed} {id} {self.servers[id].life}"
        )  # leaves the history unchanged
        if not (self.is_active and self.faults.tunings and chance.random() < 0.5):
            return settings
        return replace(settings, election_timeout_seconds=chance.choice((0.6, LONGEST_ELECTION_TIMEOUT_SECONDS)))

    def _tune(self, victim: SimulatedServer) -> None:
        self._tune_to(victim, self._rng.choice((0.6, 1.0, LONGEST_ELECTION_TIMEOUT_SECONDS)))

    def _change_members(self, victim: SimulatedServer) -> None:
        """Request a random membership change, usually from a server that acts as the leader."""
        rng, world = self._rng, self.world
        leaders = world.leaders()
        if leaders and victim.id not in leaders and rng.random() < 0.8:
            victim = self.servers[rng.choice(leaders)]
        if victim.raft is None:
            return
        names = list(self.servers)
        id = rng.choice(names)
        chosen = rng.sample(names, rng.randint(1, len(names)))
        cut = rng.randint(1, len(chosen))
        everybody = ReplaceMembers(
            voters=world.named(chosen[:cut], victim.raft), learners=world.named(chosen[cut:], victim.raft)
        )
        store_id = self.servers[id].store_id
        foreign = f"{id}.test:{rng.randint(1, 9)}"
        if world.chance.random() < 0.3:
            self._request_invalid_change(victim, victim.raft, world.chance.choice(chosen), foreign)
            return
        change: MembershipChange = rng.choice(
            (
                AddServer(id=id, address=world.address(id), store_id=store_id, learner=rng.random() < 0.3),
                AddServer(id=id, address=foreign, store_id=store_id),
                RemoveServer(id=id),
                PromoteServer(id=id),
                DemoteServer(id=id),
                everybody,
                everybody,
            )
        )
        world.ask_for(victim, change, rng.uniform(1.0, 4.0))

    def _request_invalid_change(self, victim: SimulatedServer, raft: Raft, id: str, foreign: str) -> None:
        """Request a change that must be refused, or one that names a server that was never started."""
        world = self.world
        known = raft.configuration.members.get(id)
        admin_requests: list[tuple[MembershipChange, float]] = [
            (ReplaceMembers(voters=(), learners=world.named([id], raft)), 2.0),  # leaves no voter
            # The leader must give up long before this timeout.
            (AddServer(id=NOBODY, address="nobody.test:1"), 600.0),
            (AddServer(id=NOBODY, address="nobody.test:1", learner=True), 600.0),
            (RemoveServer(id=NOBODY), 2.0),
        ]
        voters = sorted((raft.configuration.voter_ids - {raft.id}) & self.servers.keys())
        alive = [other for other in voters if self.servers[other].raft is not None]
        if len(alive) < len(voters):  # without a live voter, the remaining ones might be no quorum
            admin_requests += [(RemoveServer(id=other), 2.0) for other in alive]
        stays = id in raft.configuration.incoming_ids and not raft.is_changing_members and victim.has_no_pending_work
        if raft.role is Role.LEADER and known is not None and known.store_id and stays:
            # A member's id with a foreign store id, as of another cluster or an empty store. The timeout of 0 s lets
            # only this leader handle the request, and only while the member exists: a removed id may be reused.
            admin_requests += [(AddServer(id=id, address=foreign, store_id="foreign"), 0.0)] * 2
        change, timeout_seconds = world.chance.choice(admin_requests)
        world.ask_for(victim, change, timeout_seconds)

    # Storms -----------------------------------------------------------------------------------------------------------

    def _young_leaders_die(self, _: SimulatedServer) -> None:
        """For a while, crash, isolate or pause each leader soon after its election (Raft dissertation, figure 3.7)."""
        self._young_leaders_die_until = self.world.now + self._rng.uniform(2, 8)

    def leads(self, id: str) -> None:
        server = self.servers[id]
        if self.is_active and self.faults.members and self.world.chance.random() < 0.3:
            self._change_members(server)  # before an entry of its term is committed
        if self._successor_dies and self._successor_dies != server.id:
            # Its log then ends with entries of its own term that no other server has: figure 3.7 (b).
            self._successor_dies = ""
            after = (self.world.latency + self.world.disk_mean) * self._rng.random() * 3
            self.world.at(after, self._crash_soon, server, self._rng.uniform(1.0, 6.0))
            self.world.at(after, self.heal_all)
            return
        if self.world.now >= self._young_leaders_die_until:
            return
        rng, world = self._rng, self.world
        after = rng.random() * rng.choice((2, 6, 40)) * (world.latency + world.disk_mean)
        fate = rng.randrange(5)
        if fate < 2:
            world.at(after, self._crash_soon, server, rng.uniform(0.02, 1.5))
        elif fate == 2:
            server.effects_to_crash = rng.randrange(12)
        elif fate == 3 and self.faults.partitions:
            links = self.around(server.id)
            if rng.random() < 0.3:
                links = [link for link in links if link[0] == server.id]
            world.at(after, self.cut, links, rng.uniform(0.5, 3.0))
        else:
            world.at(after, server.pause, rng.uniform(0.3, 2.5))

    def campaigns(self, id: str) -> None:
        """Handle the start of a campaign. For some seeds, cut the candidate off and end all faults 0.4 s later."""
        if self._ends_with_candidate and self.world.now > self.world.seconds / 3 and self.is_active:
            self.cut(self.around(id), 0.4)
            self.world.end_faults_in(0.4)

    def changes_configuration(self, id: str) -> None:
        if self.is_active and self.faults.storms and self.faults.partitions and self._rng.random() < 0.4:
            self.cut(self.around(id), self._rng.uniform(1.0, 4.0))

    def _voters_die(self, _: SimulatedServer) -> None:
        """For a while, crash servers soon after they grant a vote, and restart them at once."""
        self._voters_die_until = self.world.now + self._rng.uniform(2, 8)

    def voted(self, id: str) -> None:
        """Handle a granted vote that a server has sent."""
        if self.world.now < self._voters_die_until and self._rng.random() < 0.3:
            self.world.at(
                self._rng.random() * self.world.disk_mean,
                self._crash_soon,
                self.servers[id],
                self._rng.uniform(0.01, 0.3),
            )

    def _restart_each(self, victim: SimulatedServer) -> None:
        """Restart the servers one after the other, each with a very short downtime."""
        rng = self._rng
        seconds = 0.0
        for server in rng.sample(list(self.servers.values()), len(self.servers)):
            self.world.at(seconds, self._crash_soon, server, rng.uniform(0.02, 0.3))
            seconds += rng.uniform(0.05, 0.6)

    def _tune_and_cut_leader_off(self, victim: SimulatedServer) -> None:
        """Change election timeouts shortly before the leader is cut off, to test leases.

        A follower must honour a lease that it granted before the change. It must also never grant a longer lease than
        it would honour after a restart.
        """
        rng, world = self._rng, self.world
        leaders = world.leaders()
        if len(leaders) != 1:
            return
        followers = [server for server in self.servers.values() if server.id not in leaders]
        longest = LONGEST_ELECTION_TIMEOUT_SECONDS
        for server in self.servers.values():
            self._tune_to(server, 1.0)
        strike_in = 0.5 + rng.random() * 0.25
        match rng.randrange(4):
            case 0:  # shorter, on all followers at once
                for server in followers:
                    world.at(0.5, self._tune_to, server, 0.6)
            case 1:  # shorter, on one follower after the other
                for server in followers:
                    world.at(rng.choice((0.1, 0.5)), self._tune_to, server, 0.6)
            case 2:  # longer on all servers; then the followers, which have granted longer leases, restart
                strike_in += 0.3
                for server in self.servers.values():
                    world.at(0.1, self._tune_to, server, longest)
                for server in followers:
                    world.at(strike_in + rng.random() * 0.1, self._crash_soon, server, rng.uniform(0.01, 0.2))
            case _:  # longer, on the leader alone
                world.at(0.1, self._tune_to, self.servers[leaders[0]], longest)
        world.at(strike_in, self._cut_if_active, self.around(leaders[0]), rng.uniform(1.5, 3.0))

    def _restart_beside_one_cut_off(self, victim: SimulatedServer) -> None:
        """Cut one follower off from the leader's messages, so that it campaigns. Meanwhile the other followers restart
        again and again, and the leader runs on."""
        rng, world = self._rng, self.world
        leaders = world.leaders()
        if len(leaders) != 1 or len(self.servers) < 3:
            return
        cut_off, *others = rng.sample([id for id in self.servers if id != leaders[0]], len(self.servers) - 1)
        self.cut([(leaders[0], cut_off)], 4.0)
        for id in others:
            seconds = rng.uniform(1.0, 1.5)
            for _ in range(4):
                world.at(seconds, self._crash_soon, self.servers[id], rng.uniform(0.01, 0.05))
                seconds += rng.uniform(0.3, 0.6)

    def _hold_entries(self, victim: SimulatedServer) -> None:
        """Hold back the leader's entries for one follower while other messages arrive, and deliver them much later.

        Meanwhile the leader opens a new stream, over which it may offer a snapshot instead of the entries.
        """
        rng, world = self._rng, self.world
        for id in world.leaders():
            link = id, rng.choice([other for other in self.servers if other != id])
            if link not in self._held_entries:
                seconds = rng.uniform(0.3, 2.0)
                self._held_entries[link] = []
                world.at(seconds, self._report_stream, id, PeerDisconnected(peer=link[1]))
                world.at(seconds + 0.1, self._report_stream, id, PeerConnected(peer=link[1]))
                world.at(seconds + rng.uniform(0.2, 0.6), self._deliver_held_entries, link)

    def _deliver_held_entries(self, link: Link) -> None:
        for to, message in self._held_entries.pop(link, []):
            self.world.arrive(to, message)

    def _tune_to(self, victim: SimulatedServer, timeout: float) -> None:
        if victim.raft is not None and self.is_active:
            self.world.log(victim.id, f"is tuned to an election timeout of {timeout} s")
            victim.tune(replace(self.world.settings, election_timeout_seconds=timeout))

    def _isolate_again_and_again(self, victim: SimulatedServer) -> None:
        """Cut the leader off for about an election timeout, one to three times."""
        rng = self._rng
        for id in self.world.leaders() or [victim.id]:
            links = self.around(id)
            if rng.random() < 0.4:
                end = rng.randrange(2)
                links = [link for link in links if link[end] == id]
            seconds = 0.0
            for _ in range(rng.randint(1, 3)):
                self.world.at(seconds, self._cut_if_active, links, rng.uniform(0.9, 2.4))
                seconds += rng.uniform(2.0, 4.0)

    def _cut_if_active(self, links: list[Link], seconds: float) -> None:
        if self.is_active:
            self.cut(links, seconds)

    def _cut_off_writing_leader(self, victim: SimulatedServer) -> None:
        """Cut the leader off from its followers while it accepts writes. It returns when another server leads."""
        rng, world = self._rng, self.world
        for id in world.leaders():
            links = self.around(id)
            self.cut([link for link in links if link[0] == id] if rng.random() < 0.5 else links, rng.uniform(1.5, 3.0))
            if self.faults.disks and rng.random() < 0.5:
                # The next leader's entries arrive before the old leader has written its own.
                self._slow_down(self.servers[id], 9.0, 2.0)
                continue
            if self.faults.crashes and rng.random() < 0.5:
                self._successor_dies = id
            elif self.faults.crashes and rng.random() < 0.5:
                world.at(rng.uniform(0.1, 1.0), self._crash_soon, self.servers[id], rng.uniform(0.05, 2.0))

    def _outpace_disk(self, victim: SimulatedServer) -> None:
        """Slow down the disk of one server, but not its messages. Another server may be unreachable meanwhile."""
        rng, world = self._rng, self.world
        self._slow_down(victim, rng.choice((0.3, 1.0, 3.0)), rng.uniform(1.0, 4.0))
        if rng.random() < 0.5:
            other = rng.choice([id for id in self.servers if id != victim.id])
            self.cut(self.around(other), rng.uniform(0.5, 3.0))
        if self.faults.crashes and rng.random() < 0.5:
            world.at(rng.uniform(0.1, 2.0), self._crash_soon, victim, rng.uniform(0.02, 1.0))

    def _hold_messages(self, victim: SimulatedServer) -> None:
        """Hold back all messages from one server to another, then deliver them in random order, some of them twice."""
        other = self._rng.choice([id for id in self.servers if id != victim.id])
        links = [(victim.id, other), (other, victim.id)]
        for link in links[: self._rng.randint(1, 2)]:
            if link not in self._held:
                self._held[link] = []
                self.world.at(
                    self._rng.choice((0.05, 0.3, 1.0, 2.5)) * self._rng.random(), self._deliver_held_messages, link
                )

    def depose(self) -> None:
        """Pause the leader until another server gets a pre-vote that could win it an election.

        That pre-vote is delayed, so that it reaches the candidate only after the leader has resumed.
        """
        leaders = self.world.leaders()
        if self.is_active and len(leaders) == 1 and len(self.servers) > 2 and not self._kept_out:
            (self._kept_out,) = leaders
            self._keep_out(self.world.now + 4.0)

    def _keep_out(self, until: float) -> None:
        if self._kept_out and self.world.now < until:
            self.servers[self._kept_out].pause(0.02)
            self.world.at(0.01, self._keep_out, until)
        else:
            self._kept_out = ""

    def _bring_leader_back(self, voter: str, candidate: str) -> None:
        """Resume the paused leader, and delay the candidate's messages.

        The leader thus gets a new lease just before the candidate enters a later term and deposes it. The candidate's
        replies to heartbeats are delivered with its request for a vote, so they may depose the leader before it votes.
        """
        leader, self._kept_out = self._kept_out, ""
        seconds = self._endings.uniform(0.2, 0.4)
        for link, later_seconds in (
            ((voter, candidate), 0.0),
            ((leader, candidate), 0.05),
            ((candidate, leader), 0.1),
        ):
            self.hold(link, seconds + later_seconds)

    def hold(self, link: Link, seconds: float) -> None:
        """Hold back all messages on the link for the given time, then deliver them in random order."""
        if link not in self._held:
            self._held[link] = []
            self.world.at(seconds, self._deliver_held_messages, link)

    def _deliver_held_messages(self, link: Link) -> None:
        held = self._held.pop(link, [])
        if self.faults.duplicates and held:
            held += self._rng.sample(held, min(len(held), 3))
        self._rng.shuffle(held)
        self.world.count("messages delivered out of order", len(held) > 1)
        for to, message in held:
            self.world.at(self._rng.random() * 0.01, self.world.arrive, to, message)

"""Simulation: a cluster with its network, clients and faults, all determined by one seed."""

from __future__ import annotations

import logging
import random
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from geraft.calls.requests import READ_KINDS, Call, Consistency, MembershipRequest, RemoteCall
from geraft.core.effects import Effect, Persist, Role, Send
from geraft.core.entries import EntryBatch, EntryId, EntryKind
from geraft.core.events import Event
from geraft.core.invariants import check_logs_match
from geraft.core.membership import MembershipChange, ReplaceMembers
from geraft.core.messages import (
    AppendEntries,
    AppendEntriesReply,
    Heartbeat,
    HeartbeatReply,
    OfferSnapshot,
    PeerMessage,
    RaftMessage,
    ReadIndexAnswer,
    RequestVoteReply,
)
from geraft.core.raft import Raft
from geraft.core.settings import Settings
from geraft.errors import ConfigError, NodeStopped, NoLeader, NotLeader, OutcomeUnknown, StorageFailed, Unreachable
from geraft.replicated.sessions import SessionLimits
from geraft.testing.patience import using_limits
from geraft.testing.simulation.agenda import Agenda
from geraft.testing.simulation.app_under_test import (
    AppFactory,
    Commands,
    Comparison,
    can_fold,
    check_makes_snapshots,
    simple_app_of,
)
from geraft.testing.simulation.clients import SimulatedClient
from geraft.testing.simulation.clock_jumps import RETURN_SECONDS, ClockJumps
from geraft.testing.simulation.faults import Faults
from geraft.testing.simulation.feed_readers import FeedReader
from geraft.testing.simulation.forgetting import keep_copies, let_one_lose_data
from geraft.testing.simulation.injector import LONGEST_ELECTION_TIMEOUT_SECONDS, FaultInjector
from geraft.testing.simulation.keepalives import KeepAlives
from geraft.testing.simulation.later_faults import LaterFaults
from geraft.testing.simulation.lease_faults import LeaseFaults
from geraft.testing.simulation.lease_readers import LeaseReader
from geraft.testing.simulation.numbered_clients import NumberedClient
from geraft.testing.simulation.referee import Referee, require
from geraft.testing.simulation.server import SimulatedServer
from geraft.testing.simulation.turned_bit import RENEWAL_SECONDS, compare_states, let_a_bit_flip
from geraft.testing.simulation.world import Server, World
from geraft.testing.traces import show_effect, show_message, show_persist
from geraft.testing.virtual import bootstrap_batch, configuration_of
from geraft.threads.waiters import fail, finish
from geraft.transport.members.read_questions import OnReadIndex

LATE_SECONDS = 3.0
"""Time after the end of the faults during which delayed messages may still arrive, including those for a paused
server."""
HEAL_SECONDS = 6.0
"""Time limit, after LATE_SECONDS, for electing one leader that all other servers follow."""
SERVED_SECONDS = 12.0
"""Time limit, after HEAL_SECONDS, for every client to get a successful reply."""
CALM_SECONDS = 2.5
"""Length of the phase after SERVED_SECONDS in which no server may campaign."""
CUT_OFF_SECONDS = 3.0
"""Length of the phase after CALM_SECONDS in which a minority is cut off. This must not disturb the other servers."""
QUIET_SECONDS = 4.5
"""Time allowed at the end of a simulation for the replies to the last calls."""
CATCH_UP_SECONDS = 10.0
"""Time limit, after QUIET_SECONDS, for all servers to apply all committed entries."""
ENTRY_SECONDS = 0.02
"""Time added to CATCH_UP_SECONDS for each entry that a server lacks, because a message may carry only one entry."""
LONG_PAUSE_SECONDS = 1.3
"""Value of acceptable_pause_seconds in some simulated clusters. It is longer than an election timeout."""
STATE_CHECK_ENTRIES = 5
"""Number of entries between two state checks. It is small, because a simulation has only a few hundred entries."""
SPARE_SERVERS = 2
"""Number of servers in addition to the first members, in simulations with membership changes."""
REUNITE_SECONDS = 60.0
"""Time limit after the faults for all servers to become voters."""
QUIESCENCE_SECONDS = 3.0
"""Time limit for all nodes to become quiescent before the last check of a cluster that quiesces when idle.

If the limit is exceeded, that check is skipped.
"""
OVERDUE_SECONDS = 2.0
"""Maximum time for which an item of the app may outlive its deadline, checked at the end of a simulation."""
SWITCH_OFF_SECONDS = 5.0
"""Time limit, after QUIET_SECONDS, for switching read leases off."""
TRACE_LINES = 60
"""Number of trace lines, the last ones, that are included in the error message of a failed run."""


class SimulationFailed(AssertionError):
    """A requirement of the simulation did not hold. trace: the last lines of the trace before the failure. The message
    contains them too.
    """

    def __init__(
        self,
        reason: str,
        *,
        seed: int,
        nodes: int,
        seconds: float,
        now: float,
        trace: list[str],
        with_app: bool,
        quiescent: bool,
        own_disks: bool,
        state_checks: bool,
        clock_jumps: bool = False,
        followers_read: bool = False,
    ) -> None:
        self.reason, self.seed, self.now, self.trace = reason, seed, now, trace
        command = f"geraft simulate --trace {seed} --nodes {nodes} --seconds {seconds:g}"
        command += " --quiescent" * quiescent + " --own-disks" * own_disks
        command += " --state-checks" * state_checks + " --clock-jumps" * clock_jumps
        command += " --followers-read" * followers_read
        if with_app:
            command += ", with the same app and commands (--app, --commands)"
        super().__init__("\n".join([f"seed {seed}, at {now:.6f} s: {reason}", *trace, f"replay it: {command}"]))


class Simulation(World):
    """A cluster in virtual time, which suffers faults for a while and must then recover.

    nodes: the number of nodes.
    seconds: the length of the period with faults.
    quiescent: whether the nodes stop their heartbeats when idle, as they do when many clusters (groups) share the same
    processes.
    followers_read: whether followers answer linearizable reads themselves and are notified of commits by the leader, as
    real nodes are. Off by default, so that a random seed produces the same run as before this option existed.
    own_disks: whether the apps keep their state on disks of their own, as a DiskRaftApp does.
    state_checks: whether the nodes compare their states, as real nodes do. Off by default, because the comparisons add
    log entries, which would change the run that a known random seed produces.
    clock_jumps: whether wall clocks sometimes jump by hours or years, and stay wrong for some seconds.
    faults: the kinds of faults that occur, and their frequency. By default the seed decides.
    app_factory: creates your state machine on each node at each start: a ReplicatedObject, SimpleRaftApp, RaftApp or
    DiskRaftApp. Its files must be new, or lie in the directory that keep_beside() receives. The state machine must
    produce the same replies and states on all nodes, across restarts and snapshots.
    commands: the commands for your state machine. Each simulated write uses one of them. You may also pass a function
    that makes a command from a random.Random. geraft.testing.objects.record creates commands from method calls.
    trace: a function that is called with each line of the trace. Simulations with equal arguments produce the same
    trace, in every process.

    With every third random seed (2, 5, 8 and so on), the nodes use read leases, which let them answer reads without
    asking the leader. This does not apply if `quiescent` is set.

    The attribute `counters` counts notable events, such as writes with an unknown outcome. The attribute `now` holds
    the simulated seconds so far.
    """

    servers: dict[str, SimulatedServer]
    injector: FaultInjector

    def __init__(
        self,
        seed: int,
        *,
        nodes: int = 3,
        seconds: float = 20.0,
        faults: Faults | None = None,
        app_factory: AppFactory | None = None,
        commands: Commands | None = None,
        trace: Callable[[str], None] | None = None,
        quiescent: bool = False,
        followers_read: bool = False,
        own_disks: bool = False,
        state_checks: bool = False,
        clock_jumps: bool = False,
    ) -> None:
        if (app_factory is None) != (commands is None or (not callable(commands) and not commands)):
            raise ConfigError("app_factory and commands go together: pass both or neither")
        if app_factory is not None:
            check_makes_snapshots(app_factory)
        self.app_factory: AppFactory | None = partial(simple_app_of, app_factory) if app_factory is not None else None
        self.commands = commands
        self.comparison = Comparison(app_factory)
        self.seed = seed
        self.nodes = nodes
        self.seconds = seconds
        self._faults_given = faults
        self._quiescent_given = quiescent
        self.followers_read = followers_read
        self.own_disks = own_disks
        self.state_checks = state_checks
        self.clock_jumps = clock_jumps
        self._trace = trace
        self.tracing = trace is not None
        self.rng = rng = random.Random(seed)
        if faults is None:
            faults = replace(Faults.drawn(rng), members=seed % 5 == 4)
        self.faults = faults
        self.agenda = Agenda()
        self.at = self.agenda.at
        hasty = rng.random() < 0.5
        # A separate generator: drawing from it leaves the rest of the history unchanged.
        self.chance = random.Random(f"chance {seed}")
        patient = not hasty and self.chance.random() < 0.3  # tolerates pauses longer than an election timeout
        self.settings = Settings(
            heartbeat_interval_seconds=0.1 if hasty else rng.choice((0.1, 0.2)),
            # With 0.2 s, elections start almost as early as leases permit.
            acceptable_pause_seconds=0.2 if hasty else LONG_PAUSE_SECONDS if patient else 0.5,
            phi_deviation_min_seconds=0.02 if hasty else 0.1,
            cache_bytes_max=rng.choice((1500, 8 << 20)),
            append_bytes_max=rng.choice((30, 400, 1 << 20)),
            inflight_messages_max=rng.choice((2, 64)),
            uncommitted_bytes_max=rng.choice((40, 128 << 20)),
            apply_bytes_max=rng.choice((100, 8 << 20)),
            trailing_entries=rng.choice((0, 0, 3, 30)),
            compact_bytes_max=rng.choice((1, 200, 1 << 20)),
            state_check_entries=STATE_CHECK_ENTRIES if state_checks else 0,
        )
        self.snapshot_chance = rng.choice((0.0, 0.02, 0.2, 1.0))  # probability of a snapshot per command
        self.folds = self.app_factory is None or can_fold(self.app_factory)
        self.fold_share = self.chance.choice((0.0, 0.5, 1.0)) if self.folds else 0.0
        self.compaction_interval_seconds = self.chance.choice((0.0, 0.0, 0.5, 2.0, 7.0)) if self.folds else 0.0
        self.compaction_log_bytes = random.Random(f"compaction {seed}").choice((0, 1000, 10_000))
        self._snapshot_mean = rng.choice((0.001, 0.1, 1.0))
        longest = self.settings.election_timeout_seconds
        if faults.tunings:
            longest = max(longest, LONGEST_ELECTION_TIMEOUT_SECONDS)
        # Within this time a leader without a quorum must step down.
        self.patience_seconds = 2.5 * longest + (LONG_PAUSE_SECONDS - 0.5 if patient else 0.0)
        fastest, slowest = 1 + faults.clock_drift, 1 - faults.clock_drift
        self.referee = Referee(
            leases_hold=slowest / fastest >= 1 - self.settings.clock_drift_max,
            log_step=self.log_step if self.tracing else None,
        )
        self.counters: Counter[str] = self.referee.counters
        names = [str(number) for number in range(1, nodes + 1)]
        knows_stores = rng.random() < 0.5
        first = bootstrap_batch(configuration_of({id: f"store{id}" if knows_stores else "" for id in names}))
        self.latency = rng.choice((0.0003, 0.002, 0.01))
        self.disk_mean = rng.choice((0.0005, 0.005, 0.02))
        self.turn_mean = rng.choice((0.0, 0.0, 0.0005, 0.003))
        self.calls_per_second = rng.choice((1.0, 5.0, 20.0))
        drift = faults.clock_drift
        at_the_edge = rng.random() < 0.5

        def clock_rate() -> float:
            return 1 + (rng.choice((-drift, drift)) if at_the_edge else rng.uniform(-drift, drift))

        self.servers = {id: SimulatedServer(self, self.referee, id, [first], clock_rate()) for id in names}
        if faults.members:
            for number in range(nodes + 1, nodes + 1 + SPARE_SERVERS):
                self.servers[str(number)] = SimulatedServer(self, self.referee, str(number), [], clock_rate())
        if nodes > 2 and not faults.members:  # one wall clock is wrong, and the others are a majority
            chance = random.Random(f"wall clocks {seed}")
            self.servers[chance.choice(names)].wall_ahead_seconds = chance.choice((0.0, 3600.0, 1e9))
        self._admin_requests: list[tuple[Server, int, MembershipRequest]] = []
        self.referee.servers = self.servers
        self.injector = FaultInjector(self, self.servers, faults)
        compares = state_checks and nodes > 2 and app_factory is None and not quiescent
        self.later_faults = LaterFaults(self, self.servers, self.injector) if compares else None
        self._jumps = ClockJumps(self, self.servers) if clock_jumps else None
        if self._jumps is not None:
            self.referee.on_entry_time = self._jumps.applied
        self._faults_end = seconds
        self._last_number = 0
        self._arrivals: dict[tuple[str, str], float] = {}
        self.clients: list[SimulatedClient | NumberedClient] = [
            SimulatedClient(self, self.referee) for _ in range(rng.choice((2, 6)))
        ]
        chance = random.Random(f"numbered {seed}")  # separate, so simulations without such clients replay unchanged
        self.session_limits = SessionLimits(
            sessions_max=chance.choice((1, 1000)), writes_max=100, answer_bytes_max=chance.choice((0, 1 << 20))
        )
        if chance.random() < 0.5:
            self.clients += [NumberedClient(self, self.referee) for _ in range(2)]
        self._feed_readers = [FeedReader(self, self.referee, number) for number in range(2)]
        self.read_leases = False
        self.read_consistencies = (Consistency.LINEARIZABLE, Consistency.LEASE, Consistency.LEASE)
        self._lease_faults = LeaseFaults(self, self.servers, self.injector)
        self._lease_readers: list[LeaseReader] = []
        self.keepalives: KeepAlives | None = None
        if quiescent:
            self.keepalives = KeepAlives(self)
            for server in self.servers.values():
                server.enable_quiescence(self.keepalives)
            self.calls_per_second = min(self.calls_per_second, 0.5)  # or no node would ever quiesce

    def run(self, *, replay: bool = True) -> Simulation:
        """Run the simulation to its end. Raises SimulationFailed.

        replay: whether to repeat a failed run to get the trace for the error message.
        """
        logger = logging.getLogger("geraft.runtime")
        level = logger.level
        logger.setLevel(logging.CRITICAL + 1)  # or injected faults would be logged as errors
        try:
            with using_limits({}):  # virtual time needs no patience, and the seed alone must determine the run
                self._play()
        except Exception as error:
            reason = str(error) if isinstance(error, AssertionError) else f"{type(error).__name__}: {error}"
            trace = self._replayed() if replay and not self.tracing else []
            raise SimulationFailed(
                reason,
                seed=self.seed,
                nodes=self.nodes,
                seconds=self.seconds,
                now=self.now,
                trace=trace,
                with_app=self.app_factory is not None,
                quiescent=self._quiescent_given,
                own_disks=self.own_disks,
                state_checks=self.state_checks,
                clock_jumps=self.clock_jumps,
                followers_read=self.followers_read,
            ) from error
        finally:
            logger.setLevel(level)
        return self

    def _replayed(self) -> list[str]:
        lines: deque[str] = deque(maxlen=TRACE_LINES)
        again = Simulation(
            self.seed,
            nodes=self.nodes,
            seconds=self.seconds,
            faults=self._faults_given,
            app_factory=self.app_factory,
            commands=self.commands,
            trace=lines.append,
            quiescent=self._quiescent_given,
            followers_read=self.followers_read,
            own_disks=self.own_disks,
            state_checks=self.state_checks,
            clock_jumps=self.clock_jumps,
        )
        try:
            with using_limits({}):
                again._play()
        except Exception:
            pass
        return list(lines)

    def _use_read_leases(self) -> None:
        """Let the nodes take read leases, and add their readers and faults. Call this before the servers start."""
        self.read_leases = True
        chance = random.Random(f"read leases {self.seed}")
        self.settings = replace(  # short times, so that leases are returned, and switched on and off
            self.settings,
            read_lease_wanted_seconds=chance.choice((0.4, 1.0, 2.0)),
            read_leases_unused_seconds=chance.choice((0.3, 0.6, 2.0)),
        )
        has_storms = self.faults.storms
        if self._faults_given is None:
            drift = self.faults.clock_drift  # the settings allow for exactly this drift
            self.settings = replace(self.settings, clock_drift_max=1 - (1 - drift) / (1 + drift))
            if self.seed % 2 == 0:  # other faults leave little time in which leases run, so these runs have few
                has_storms = True
                few = Faults(per_second=0.1, storms=False, tunings=False, members=self.faults.members)
                self.faults = self.injector.faults = few
        if has_storms:
            self._lease_faults.begin()
        rest_together = chance.random() < 0.5
        if rest_together:  # there are no lease reads at all then, so the leader switches read leases off
            self.read_consistencies = (Consistency.LINEARIZABLE,)
        self._lease_readers = [LeaseReader(server, self.referee, rest_together) for server in self.servers.values()]
        for reader in self._lease_readers:
            self.at(0.0, reader.act)

    def _play(self) -> None:
        if self.seed % 3 == 2 and self.keepalives is None:
            self._use_read_leases()
        for server in self.servers.values():
            server.start(self.settings)
        for client in self.clients:
            self.at(self.rng.uniform(0, 2), client.act)
        for reader in self._feed_readers:
            self.at(0.0, reader.act)
        if self.keepalives is not None:
            self.keepalives.begin()
        one_forgets = self.nodes > 2 and self.seed % 5 == 3 and not self.faults.members and self.keepalives is None
        if one_forgets:
            keep_copies(self, self.servers.values())
        if self.later_faults is not None:
            self.later_faults.begin()
        if self._jumps is not None:
            self._jumps.begin()
        self.rage(self.seconds)
        if self.faults.members:
            self.calls_per_second = 1.0  # some of these clusters are so slow that no server could catch up with more
            self.wait_until(self._request_all_as_voters, REUNITE_SECONDS)
        if self.later_faults is not None:
            self.wait_until(self.later_faults.release_quarantined, RENEWAL_SECONDS)
        self.wait_until(self._describe_missing_recovery, HEAL_SECONDS)
        done = [client.done for client in self.clients]
        self.wait_until(
            lambda: (
                "a client is not served after the faults ended"
                if any(client.done == before for client, before in zip(self.clients, done, strict=True))
                else ""
            ),
            SERVED_SECONDS,
        )
        if self._jumps is not None:
            self.wait_until(self._jumps.describe_problem, RETURN_SECONDS)
        self._run_tolerable_faults(CALM_SECONDS)
        if self.read_leases and self.faults.members and self.faults.crashes:
            self._lease_faults.replace_a_store(self.referee)
            self.wait_until(self._request_all_as_voters, REUNITE_SECONDS)
            self.wait_until(self._describe_missing_recovery, HEAL_SECONDS)
        one_is_cut_off = self.nodes > 2 and self.rng.random() < 0.5
        idle = self.rng.random() < 0.5
        if one_is_cut_off and not idle:
            self._cut_minority_off()
        self._end_calls()
        if one_is_cut_off and idle:
            self._cut_minority_off()
        elif self.faults.members:
            self._make_all_campaign()
            return
        if self.keepalives is not None and self.nodes > 2 and not self.faults.members:
            self._lose_the_quiescent_leader(self.keepalives)
        if one_forgets:
            self.wait_until(self._describe_missing_recovery, HEAL_SECONDS)
            let_one_lose_data(self, self.servers, self.clients, self.injector, self.referee)
            self._end_calls()
        elif self.later_faults is not None:
            self.injector.heal_all()
            self.wait_until(self._describe_missing_recovery, HEAL_SECONDS)
            let_a_bit_flip(self, self.servers, self.clients, self.injector, self.referee)
            self._end_calls()
            compare_states(self.servers.values())

    def rage(self, seconds: float) -> None:
        """Inject faults for the given time, then let the cluster recover."""
        self._faults_end = self.now + seconds
        if self.faults.per_second > 0:
            self.injector.begin()
        while self.now < self._faults_end:
            self.agenda.run_until(min(self.now + 0.5, self._faults_end))
        self._recover()
        self.agenda.run_until(self.now + LATE_SECONDS)

    def _end_calls(self) -> None:
        """Stop the clients, wait for the last replies, and check that all servers have recovered."""
        for client in self.clients:
            client.stopped = True
        for reader in self._lease_readers:
            reader.stopped = True
        self.agenda.run_until(self.now + QUIET_SECONDS)
        self.wait_until(self._describe_unused_read_leases, SWITCH_OFF_SECONDS)
        rafts = [server.raft for server in self.servers.values() if server.raft is not None]
        missing = max(raft.commit_index for raft in rafts) - min(raft.last_applied for raft in rafts)
        self.wait_until(self._describe_lagging_servers, CATCH_UP_SECONDS + missing * ENTRY_SECONDS)
        self._check_recovered()

    def end_faults_in(self, seconds: float) -> None:
        self._faults_end = min(self._faults_end, self.now + seconds)

    def wait_until(self, what_lacks: Callable[[], str], seconds: float) -> None:
        end = self.now + seconds
        while (lack := what_lacks()) and self.now < end:
            self.agenda.run_until(self.now + 0.25)
        require(not lack, lack)

    def _recover(self) -> None:
        self.log("", "the faults end")
        self.injector.end()
        for server in self.servers.values():
            # New events arrive from now on, but those that the pause has delayed come at its original end.
            server.awake_since = max(server.awake_since, server.paused_until)
            server.paused_until = min(server.paused_until, self.now)
            server.effects_to_crash = None
            server.disk.broken = False
            if server.raft is not None and server.stuck_for(1.0):
                server.crash()
            if server.raft is None:
                self.start(server)
            elif server.raft.settings is not self.settings:
                server.tune(self.settings)

    def _request_all_as_voters(self) -> str:
        """Request that all servers become voters, which must be possible after any faults.

        Returns a description of what is still missing, or an empty string if all servers are voters.
        """
        rafts = [server.raft for server in self.servers.values() if server.raft is not None]
        leading = [raft for raft in rafts if raft.role is Role.LEADER]
        if len(leading) != 1:
            return f"leaders after the faults ended: {[raft.id for raft in leading]}"
        (leader,) = leading
        everyone = sorted(self.servers)
        settled = leader.log.configuration_index <= leader.commit_index and not leader.is_changing_members
        configuration = leader.configuration
        if settled and sorted(configuration.incoming_ids) == everyone and not configuration.outgoing:
            return ""
        if not settled:
            others = configuration.voter_ids - {leader.id}
            if leader.app.diverged and all(self.servers[id].disk.last_index < leader.log.base.index for id in others):
                self.servers[leader.id].crash()  # no other voter can follow without a snapshot, which a restart allows
                self.start(self.servers[leader.id])
            return "the configuration in force is not committed after the faults ended"
        if configuration.outgoing:  # the leader must leave it without a request
            return f"a joint configuration is not left after the faults ended: {configuration}"
        if leader.id not in configuration.voter_ids:
            return f"{leader.id} is no voter, and leads on after the faults ended: {configuration}"
        if not leader.is_changing_members:
            if leader.app.diverged:  # sends no snapshots: servers that need one join under another leader
                everyone = [id for id in everyone if self.servers[id].disk.last_index >= leader.log.base.index]
                if everyone == [leader.id]:  # no other server has a state: a restart rebuilds it from the log
                    self.servers[leader.id].crash()
                    self.start(self.servers[leader.id])
                    return "the only voter is in quarantine after the faults ended"
            self.ask_for(self.servers[leader.id], ReplaceMembers(voters=self.named(everyone, leader)), 30.0)
        return f"not all servers are members after the faults ended: {configuration}"

    def _run_tolerable_faults(self, seconds: float) -> None:
        """Run the cluster with disturbances that it must tolerate, and require that no server campaigns.

        Servers pause for less than acceptable_pause_seconds. They also receive forged messages that no server of this
        cluster could have sent. Messages with a foreign store id are forged only if the configuration contains the
        members' store ids.
        """
        self.referee.calm_for = frozenset(self.servers)
        end = self.now + seconds
        pause_max = 0.9 * self.settings.acceptable_pause_seconds
        while self.now < end:
            for server in self.servers.values():
                if self.rng.random() < 0.3:
                    server.pause(self.rng.random() * pause_max)
            self._send_forged_messages()
            self.agenda.run_until(min(self.now + max(0.6, pause_max + 0.15), end))
        self.referee.calm_for = frozenset()

    def _send_forged_messages(self) -> None:
        (leader,) = self.leaders()
        raft = self.servers[leader].raft
        others = [id for id in self.servers if id != leader]
        if raft is None or not others:
            return
        member = raft.configuration.members[self.rng.choice(others)]
        last = raft.log.last_entry
        nonsense: list[PeerMessage] = [
            # A member's id with a foreign store id. This is a reply, as a request may come from a later member.
            HeartbeatReply(sender=member.id, sender_store="foreign", term=raft.term + 3, round=1),
            # From a second leader in the same term, which Raft rules out.
            AppendEntries(
                sender=member.id,
                sender_store=member.store_id,
                term=raft.term,
                prev=EntryId(last.term, last.index),
                batches=(),
                commit_index=0,
            ),
            AppendEntriesReply(
                sender=member.id, sender_store=member.store_id, term=raft.term, match_index=last.index + 1000
            ),
        ]
        to, message = leader, self.rng.choice(nonsense if member.store_id else nonsense[1:])
        contradiction = self._contradiction(raft, member.id)
        if contradiction is not None and self.rng.random() < 0.3:
            to, message = member.id, contradiction
        self.referee.nonsense = message
        self.log(to, f"<- nonsense {show_message(message)}")
        self.at(self.rng.random() * 0.3, self.arrive, to, message)

    def _contradiction(self, leader: Raft, follower_id: str) -> AppendEntries | None:
        """Forge an AppendEntries that would replace a committed entry of the follower. No correct leader sends that.

        Returns None if the logs have no suitable entry.
        """
        follower = self.servers[follower_id].raft
        if follower is None or follower.leader_id != leader.id:
            return None
        log, index = follower.log, follower.commit_index
        while index > log.base.index and log.term_at(index) == leader.term:
            index -= 1
        before = log.term_at(index - 1) if index > log.base.index else None
        if before is None:
            return None
        forged = EntryBatch(term=leader.term, first_index=index, kind=EntryKind.NOOP, commands=(b"",))
        return AppendEntries(
            sender=leader.id,
            sender_store=leader.store_id,
            term=leader.term,
            prev=EntryId(before, index - 1),
            batches=(forged,),
            commit_index=0,
        )

    def _cut_minority_off(self) -> None:
        """Cut a minority of the servers off from the leader or from all other servers.

        The servers of the majority must not campaign, and no server may enter a new term.
        """
        rng = self.rng
        (leader,) = self.leaders()
        followers = [id for id in self.servers if id != leader]
        away = set(rng.sample(followers, rng.randint(1, (self.nodes - 1) // 2)))
        across = [(a, b) for a in self.servers for b in self.servers if (a in away) != (b in away)]
        way = rng.choice(("both", "in", "out", "leader", "leader"))
        if way == "leader":
            across = [(a, b) for a, b in across if a == leader]
        elif way != "both":
            across = [(a, b) for a, b in across if (b in away) == (way == "in")]
        term = self.servers[leader].term
        self.referee.calm_for = frozenset(self.servers) - away
        self.injector.cut(across, CUT_OFF_SECONDS)
        self.agenda.run_until(self.now + CUT_OFF_SECONDS + 2.0)
        self.referee.calm_for = frozenset()
        terms = [server.term for server in self.servers.values()]
        require(set(terms) == {term}, f"a minority that was cut off moved the term from {term} to {terms}")

    def _lose_the_quiescent_leader(self, keepalives: KeepAlives) -> None:
        """Wait until all nodes are quiescent, disable the leader, and require that another server becomes the
        leader.

        Either the leader's node is stopped while its process keeps running, or the whole process is paused. Does
        nothing if the nodes do not all quiesce in time.
        """
        end = self.now + QUIESCENCE_SECONDS
        servers = self.servers.values()
        while self.now < end and not all(server.quiescent for server in servers):
            self.agenda.run_until(self.now + 0.25)
        if not all(server.quiescent for server in servers):
            return
        (leader,) = [server for server in servers if server.raft is not None and server.raft.role is Role.LEADER]
        others = [server for server in servers if server is not leader]
        if keepalives.chance.random() < 0.5:
            self.count("leader whose node ended while all were quiescent")
            leader.fail(StorageFailed("its disk fails while all are quiescent"))
        else:
            self.count("leader that stood still while all were quiescent")
            leader.pause(2 * HEAL_SECONDS)

        def who_lacks() -> str:
            leads = any(server.raft is not None and server.raft.role is Role.LEADER for server in others)
            return "" if leads else f"no server leads after {leader.id} was lost while all were quiescent"

        self.wait_until(who_lacks, HEAL_SECONDS)

    def _make_all_campaign(self) -> None:
        """Isolate all servers from each other, then reconnect them. Each server must campaign, because all are voters
        again, including former learners. After they are reconnected, they must elect one leader.
        """

        def who_is_content() -> str:
            roles = {id: server.raft.role for id, server in self.servers.items() if server.raft is not None}
            content = sorted(id for id, role in roles.items() if role in (Role.FOLLOWER, Role.LEADER))
            return f"{content} have no leader, and do not campaign" if content else ""

        self.injector.cut([(a, b) for a in self.servers for b in self.servers if a != b], 2 * HEAL_SECONDS)
        self.wait_until(who_is_content, HEAL_SECONDS)
        self.injector.heal_all()
        self.wait_until(self._describe_missing_recovery, HEAL_SECONDS)

    def _describe_missing_recovery(self) -> str:
        """Return why the cluster has not recovered: a server is down, there is not exactly one leader, or a server does
        not follow it. Returns an empty string if the cluster has recovered."""
        rafts: list[Raft] = [server.raft for server in self.servers.values() if server.raft is not None]
        if len(rafts) != len(self.servers):
            return "a server stays down after the faults ended"
        leaders = [raft for raft in rafts if raft.role is Role.LEADER]
        if len(leaders) != 1:
            return f"leaders after the faults ended: {[raft.id for raft in leaders]}"
        for raft in rafts:
            if raft.leader_id != leaders[0].id:
                return f"{raft.id} does not follow {leaders[0].id} after the faults ended"
        return ""

    def _describe_unused_read_leases(self) -> str:
        """Describe the leaders that have not committed the end of read leases; "" if there are none."""
        rafts = [raft for id in self.leaders() if (raft := self.servers[id].raft) is not None]
        ids = [raft.id for raft in rafts if raft.log.configuration_at(raft.commit_index)[1].has_read_leases]
        return f"{ids} do not switch read leases off after the last read" if ids else ""

    def _describe_lagging_servers(self) -> str:
        """Describe the servers that have not applied all committed entries. Returns an empty string if there are
        none."""
        rafts = [server.raft for server in self.servers.values() if server.raft is not None]
        committed = max((raft.commit_index for raft in rafts), default=0)
        behind = [raft.id for raft in rafts if raft.last_applied < committed]
        return f"{behind} do not catch up: entry {committed} is committed" if behind else ""

    def _check_recovered(self) -> None:
        """Check liveness: there is one leader, all servers hold and have applied its committed entries, and all calls
        are answered."""
        lag = self._describe_missing_recovery()
        require(not lag, lag)
        rafts: list[Raft] = [server.raft for server in self.servers.values() if server.raft is not None]
        (leader,) = [raft for raft in rafts if raft.role is Role.LEADER]
        check_logs_match(rafts)
        for raft in rafts:
            state = (raft.log.last_entry, raft.commit_index, raft.last_applied)
            wanted = (leader.log.last_entry, leader.commit_index, leader.commit_index)
            require(state == wanted, f"{raft.id} does not catch up: last, committed, applied {state}, not {wanted}")
            server = self.servers[raft.id]
            if server.app_under_test is not None:
                server.app_under_test.compare(raft.last_applied)
                assert leader.leadership is not None
                due = server.app_under_test.next_deadline()
                now = leader.leadership.clock.running_us(leader.now) / 1_000_000
                require(due is None or due > now - OVERDUE_SECONDS, f"{raft.id}: {due} s was due, and it is {now} s")
        for asked, life, admin_request in self._admin_requests:
            require(
                admin_request.done or asked.life != life,
                f"{asked.id} never answers the request for {admin_request.change}",
            )
        for server in self.servers.values():
            require(not server.calls, f"{server.id} never answers calls {sorted(server.calls)}")
            require(all(transfer.done for _, transfer in server.transfers), f"{server.id} never ends a transfer")
            waiting = [waiter for _, waiter in server.snapshots_asked if not waiter.done]
            require(not waiting, f"{server.id} never answers a request for a snapshot")

    # What the servers need --------------------------------------------------------------------------------------------

    def log(self, server: str, line: str) -> None:
        if self._trace is not None:
            self._trace(f"{self.now:11.6f} {server or '-'} {line}")

    def log_step(self, server: str, event: Event, effects: list[Effect]) -> None:
        """Log an event and its effects, except for messages, which `send` logs."""
        if isinstance(event, RaftMessage):
            self.log(server, f"<- {event.sender} {show_message(event)}")
        else:
            self.log(server, repr(event))
        for effect in effects:
            if isinstance(effect, Persist):
                self.log(server, f"  to disk: {show_persist(effect)}")
            elif not isinstance(effect, Send):
                self.log(server, f"  {show_effect(effect)}")

    def ask_for(self, server: Server, change: MembershipChange, timeout_seconds: float) -> None:
        """Request a membership change from a server, which must answer the request."""
        if server.raft is not None:
            self.log(server.id, f"is asked for {change}")
            admin_request = MembershipRequest(change, server.clock() + timeout_seconds)
            admin_request.block_whole_thread()  # so the reply completes it, whatever hub this thread has
            self._admin_requests.append((server, server.life, admin_request))
            server.at_once(server.put, admin_request)

    def snapshot_seconds(self) -> float:
        """Return the seconds until the next piece of a snapshot arrives."""
        return self.rng.expovariate(1 / self._snapshot_mean) if self.injector.is_active else 0.001

    def disk_seconds(self, server: Server) -> float:
        seconds = self.rng.expovariate(1 / self.disk_mean)
        slow = self.injector.slow_disks.get(server.id)
        return seconds if slow is None else seconds + self.rng.random() * slow

    def start(self, server: Server) -> None:
        if server.raft is None:
            settings = self.injector.settings_of(server.id)
            self.log(server.id, f"starts with an election timeout of {settings.election_timeout_seconds} s")
            server.start(settings)

    def restart_later(self, server: Server) -> None:
        self.at(self.rng.uniform(0.05, 4.0), self.start, server)

    def _delay(self, sender: str, to: str) -> float:
        delay = self.injector.delay(self.latency)
        if not (self.faults.reordering and self.injector.is_active):  # a live stream delivers in order
            arrival = self._arrivals[sender, to] = max(self._arrivals.get((sender, to), 0.0), self.now + delay)
            delay = arrival - self.now
        return delay

    def send(self, server: Server, to: str, message: PeerMessage) -> None:
        """Send a message. The network may lose, delay, hold back or duplicate it."""
        sender, injector = server.id, self.injector
        self.referee.leaves(server, to, message)
        reaches = injector.reaches(sender, to)
        if self.tracing:
            self.log(sender, f"-> {to} {show_message(message)}{'' if reaches else ' (lost)'}")
        if injector.is_active and type(message) is RequestVoteReply and message.granted and not message.pre_vote:
            injector.voted(sender)
        if not reaches or injector.holds_back(sender, to, message):
            return
        self.at(self._delay(sender, to), self.arrive, to, message)
        if injector.is_active and self.faults.duplicates and self.rng.random() < 0.01:
            self.at(self._delay(sender, to), self.arrive, to, message)
        if injector.is_active and self.faults.duplicates and type(message) is OfferSnapshot:
            self.at(self.chance.uniform(0.1, 4.0), self.arrive, to, message)  # may arrive after the transfer
        if injector.is_active and self.faults.duplicates and type(message) is Heartbeat and message.read_lease:
            self.at(self.chance.uniform(0.0, 0.4), self.arrive, to, message)  # may arrive after the lease was dropped

    def arrive(self, to: str, message: PeerMessage) -> None:
        server = self.servers.get(to)
        if server is not None:  # None for a server that was never started
            server.at_once(server.arrived, message)

    def ask_read_index(self, origin: Server, leader_id: str, term: int, answered: OnReadIndex) -> None:
        leader, life = self.servers[leader_id], origin.life
        check = self.referee.read_question_sent(origin.id)

        def come_back(answer: ReadIndexAnswer | None) -> None:
            if origin.life == life:
                answered(answer)

        def broke() -> None:
            self.at(self.rng.uniform(0.0, 0.5), origin.at_once, come_back, None)

        def arrive() -> None:
            if leader.paused_until > self.now:
                self.at(leader.paused_until - self.now, arrive)
                return
            if leader.raft is None or not self.injector.reaches(leader_id, origin.id):
                broke()
                return
            answer = leader.answer_read_question(origin.id, origin.store_id, term)
            check(answer)
            self.log(leader_id, f"-> {origin.id} {answer}")
            # The answer has a connection of its own, which may stall while appends pass.
            stall_seconds = self.rng.uniform(0.0, 0.5) if self.injector.is_active and self.rng.random() < 0.2 else 0.0
            self.at(self._delay(leader_id, origin.id) + stall_seconds, origin.at_once, come_back, answer)

        if self.injector.reaches(origin.id, leader_id):
            self.at(self._delay(origin.id, leader_id), arrive)
        else:
            broke()

    def forward(self, origin: Server, leader_id: str, call: Call) -> None:
        """Forward a call to the leader over a stream that may break.

        If the stream breaks, a write that may have reached the leader fails with OutcomeUnknown. Any other call returns
        to the origin server and waits there for a leader.
        """
        self.count("call forwarded to the leader")
        life, loop = origin.life, origin.loop
        sending = self.next_number()
        origin.on_their_way[sending] = call

        def come_back(error: BaseException | None, value: object = None) -> None:
            if origin.life != life or origin.raft is None:
                return
            del origin.on_their_way[sending]
            if error is None:
                finish([call], [value])
            elif isinstance(error, NotLeader | NoLeader | NodeStopped | Unreachable):
                self.count("call waited for a leader")
                loop.park([call])
            else:
                fail([call], error)

        def answer(error: BaseException | None, value: object = None) -> None:
            if self.injector.reaches(leader_id, origin.id):
                self.at(self._delay(leader_id, origin.id), origin.at_once, come_back, error, value)
            else:
                broke()

        def broke() -> None:
            lost = Unreachable("the read was on its way") if call.kind in READ_KINDS else OutcomeUnknown("it broke")
            self.at(self.rng.uniform(0.0, 0.5), origin.at_once, come_back, lost)

        def arrive() -> None:
            leader = self.servers[leader_id]
            if leader.raft is None:
                answer(Unreachable("nobody listens"))
                return
            number = self.next_number()

            def answered(calls: list[RemoteCall]) -> None:
                leader.answered(number)
                answer(calls[0].error, calls[0].value)

            remote = RemoteCall(
                call.kind,
                call.message,
                deadline=leader.clock() + call.deadline - origin.clock(),
                number=number,
                sink=answered,
                wait_for_leader=call.wait_for_leader,
                consistency=call.consistency,
                forwarded=True,
                session=call.session,
            )
            leader.calls[number] = remote, broke
            leader.at_once(leader.put, remote)

        if self.injector.reaches(origin.id, leader_id):
            self.at(self._delay(origin.id, leader_id), arrive)
        elif self.rng.random() < 0.5:
            broke()
        else:
            self.at(self.rng.uniform(0.0, 0.5), origin.at_once, come_back, Unreachable("no connection"))

"""A simulated cluster that runs a user's commands in turns, and the checks of their outcomes. One seed decides a run.

python turns_cluster.py STORY FIRST_SEED END_SEED [--trace]

The real ObjectApp runs a class of turns_objects.py: a ReplicatedObject for every third seed, and otherwise a subclass
of Structures. Its commands draw random numbers, and some refuse or fail after a change. Callers with and without
sessions also write structures directly, set keys with a time to live, and send forged outcomes.

Each applied entry is also applied to a model, with the entry's own log time. Every story checks these properties:

- The entry has the answer of the model, and every node then has the state of the model. A run changes no node's state.
- A caller gets an answer or a refusal only from an applied entry. No call is applied twice, or after its caller has
  learnt that it never will be. Only a call of a session is skipped.
- No write gets a log time from before it was sent, as a lease that it begins would end early.
- The deadline in the log is never later than that of the state.
- At the end, all deadlines are met, no call is left, and each acknowledged ticket is in the state of every node.

The story "faults" has the usual faults of the simulator, except for membership changes and older copies of log stores.
In addition, runs take time, sessions expire, and leaders lose outcomes that they have appended. Each other story is one
order of events that these faults rarely produce.
"""

from __future__ import annotations

import logging
import math
import random
import sys
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from itertools import permutations
from typing import Any
from unittest.mock import patch

from turns_nodes import STUCK_SECONDS, Caller, CheckedApp, ObjectServer, Write, encode_call
from turns_objects import INITIAL_STOCK, Hall, Kiosk, Model, Shop, surroundings

from geraft.calls.requests import CallKind, RemoteCall, SessionWrite
from geraft.common.level_rules import RULES, Rules
from geraft.common.versions import FEATURE_LEVEL
from geraft.core.effects import ProposalRefused, RefusalReason
from geraft.core.entries import EntryId
from geraft.core.events import Propose
from geraft.core.log_time import LeaderClock
from geraft.core.messages import AppendEntries, PeerMessage
from geraft.errors import AnswerForgotten, CommandFailed, FeatureLevelTooLow, Refused
from geraft.objects.calls import NONE_RESULT, read_answer
from geraft.objects.outcomes.entries import (
    SET,
    AppliedOutcomes,
    Outcome,
    call_in,
    is_outcome,
    owner_code,
    pack_outcome,
    read_outcome,
)
from geraft.objects.outcomes.shape import Shape
from geraft.objects.turns import RUNNING
from geraft.objects.values import pack
from geraft.pb import geraft_pb2 as pb
from geraft.replicated import encoding
from geraft.replicated.sessions import SessionLimits
from geraft.runtime.loop.raft_driver import RaftDriver
from geraft.testing.patience import using_limits
from geraft.testing.simulation import cluster, server
from geraft.testing.simulation.claim_leases import ClaimLeases
from geraft.testing.simulation.faults import Faults
from geraft.testing.simulation.referee import require

FAULT_SECONDS = 8.0
BOOKED_SECONDS_MAX = 2.0
"""The longest booking of a seat, and the longest time to live of a key."""
SERVED_SECONDS = 20.0
"""Time limit for each caller to get an answer once the cluster has recovered."""


class TurnsSimulation(cluster.Simulation):
    """states: the contents of the model after each entry with a command.
    level: the highest feature level that a node has applied.
    short_run_share: the share of the runs that end after one call.
    new_session_share: the chance that a caller opens a further session, so that an earlier one expires.
    in_next_run: a function that gets the leader when its next run begins, and returns the duration of that run.
    """

    servers: dict[str, ObjectServer]  # type: ignore[assignment]

    def __init__(self, story: str, seed: int, trace: Callable[[str], None] | None = None) -> None:
        has_faults, nodes = story == "faults", 5 if seed % 8 == 7 else 3
        faults, quiescent = None if has_faults else Faults(per_second=0), has_faults and seed % 5 == 4
        with patch.object(cluster, "SimulatedServer", ObjectServer):
            super().__init__(seed, nodes=nodes, seconds=FAULT_SECONDS, faults=faults, trace=trace, quiescent=quiescent)
        per_second = self.faults.per_second / (4 if seed % 2 else 1)  # few turns run among many faults
        self.faults = self.injector.faults = replace(self.faults, members=False, per_second=per_second)
        for spare in list(self.servers)[nodes:]:
            del self.servers[spare]
        self.story, rng = story, self.rng
        self.kind: type[Hall] = Hall if has_faults and seed % 3 == 0 else Shop
        if story in ("expiry_in_first_turn", "replaying_leader"):
            self.kind = Kiosk
        uncommitted_bytes_max = rng.choice((100, 1 << 20)) if has_faults else 1 << 20
        self.settings = replace(
            self.settings, uncommitted_bytes_max=uncommitted_bytes_max, state_check_entries=rng.choice((0, 20))
        )
        self.session_limits = SessionLimits(sessions_max=rng.choice((2, 4)), answer_bytes_max=rng.choice((0, 1 << 20)))
        self.snapshot_chance = min(self.snapshot_chance, 0.05) if has_faults else 0.0
        self.folds, self.compaction_interval_seconds, self.compaction_log_bytes = False, 0.0, 0
        self.calls_per_second = 1.0 if quiescent else rng.choice((5.0, 20.0))
        self.short_run_share, self.new_session_share = rng.choice((0.0, 0.3)), rng.choice((0.02, 0.2))
        self.run_seconds_max = 0.04
        self.in_next_run: Callable[[ObjectServer], float] | None = None
        self.model = Model({} if self.kind is Hall else dict(INITIAL_STOCK))
        self.writes: dict[bytes, Write] = {}
        self.states: dict[int, list[Any]] = {}
        self.level = self._outcome_count = 0
        self._held_at: dict[float, float] = {}
        """The true time at which a leader has begun to hold each log time."""
        self._muted = ""

    def play(self) -> Counter[str]:
        """Run the simulation, and return how often each situation occurred. Raises AssertionError."""
        tickets = random.Random(f"tickets {self.seed}")
        with ExitStack() as stack:
            stack.callback(logging.disable, logging.NOTSET)
            logging.disable()
            stack.enter_context(using_limits({}))
            stack.enter_context(patch.multiple(surroundings, draw=lambda: tickets.getrandbits(48), grace_seconds=0.0))
            stack.enter_context(self._watch_held_time())
            self._patches = stack
            try:
                self._play()
            except Exception as error:
                raise AssertionError(f"{self.story}, seed {self.seed}, at {self.now:.6f} s: {error!r}") from error
        return self.counters

    def _play(self) -> None:
        for one in self.servers.values():
            one.start(self.settings)
        if self.keepalives is not None:
            self.keepalives.begin()
        if self.story != "faults":
            self.wait_until(self._describe_missing_recovery, cluster.HEAL_SECONDS)
            self.agenda.run_until(self.now + 1.0)
        getattr(self, f"_play_{self.story}")()
        self.agenda.run_until(self.now + cluster.QUIET_SECONDS)
        self.wait_until(self._describe_missed_deadlines, BOOKED_SECONDS_MAX + cluster.OVERDUE_SECONDS)
        self.wait_until(self._describe_lagging_servers, cluster.CATCH_UP_SECONDS)
        self._check_recovered()
        self._check_final_state()

    # Stories

    def _play_faults(self) -> None:
        callers = [Caller(self, has_session=number % 2 == 0) for number in range(8)]
        for caller in callers:
            self.at(self.rng.uniform(0, 2), caller.act)
        self.at(2.0, self._lose_outcomes)
        self.rage(self.seconds)
        self.wait_until(self._describe_missing_recovery, cluster.HEAL_SECONDS)
        self._serve_and_stop(callers, SERVED_SECONDS)

    def _play_crowd(self) -> None:
        """Callers without sessions send more calls than the turns can run."""
        self.short_run_share, self.new_session_share, self.calls_per_second = 1.0, 0.0, 1000.0
        self.run_seconds_max = 0.1
        crowd, caller = [Caller(self, has_session=False) for _ in range(6)], Caller(self, has_session=True)
        for one in (*crowd, caller):
            one.act()
        self.agenda.run_until(self.now + 1.0)
        self._serve_and_stop([*crowd, caller], 3.0)

    def _play_expiry_in_first_turn(self) -> None:
        """The first write of the cluster is skipped, while a direct write of an initial structure waits."""
        session = self._open_session()

        def expire(leader: ObjectServer) -> float:
            self._submit(CallKind.CLOSE_SESSION, b"", session)
            self._send("dict_increase", "stock", "nails", 1, 0)
            return 0.1

        self.in_next_run = expire
        self._send("note", 1, session=session)

    def _play_replaying_leader(self) -> None:
        """The first write reaches a restarted leader, which does not know its feature level yet. So does a call."""
        for one in self.servers.values():
            one.crash()
            self.start(one)
            one._parts.busy_until = self.now + 4.0  # type: ignore[attr-defined]
        self.wait_until(self._describe_missing_recovery, 3.0)
        write, late = self._send("dict_increase", "stock", "nails", 1, 0), self._send("note", 1, seconds=0.5)
        self._wait_for(write)
        require(late.is_denied, f"{late} has no answer at its deadline")

    def _play_expiry_between_outcomes(self) -> None:
        """A turn books a seat and cancels it, but the session of the second call expires. The seat must still become
        free, and the call of another session that follows must be refused."""
        self._wait_for(self._send("look", 1))
        session, other, self.short_run_share = self._open_session(), self._open_session(), 0.0

        def expire(leader: ObjectServer) -> float:
            self._submit(CallKind.CLOSE_SESSION, b"", session)
            return 0.1

        def gather(leader: ObjectServer) -> float:
            self._send("cancel", 4, "a", session=session)
            self._send("note", 5, session=other)
            self._send("book", 3, "a", 1.0, "")
            self.in_next_run = expire
            return 0.1

        self.in_next_run = gather
        self._send("look", 2)
        self.wait_until(lambda: "no outcome is skipped" * (not self.counters["outcome skipped"]), 2.0)

    def _play_returning_leader(self) -> None:
        """During a run, another leader changes the stock, and then hands the leadership back."""
        self._wait_for(self._send("look", 1))
        first, self.in_next_run = self._leader, lambda _: STUCK_SECONDS - 0.5
        write = self._send("sell", 2, "nails", "")
        self.agenda.run_until(self.now + 0.05)
        self._transfer_to(next(one for one in self.servers.values() if one is not first))
        self._wait_for(self._send("dict_increase", "stock", "nails", 50, 0))
        self._transfer_to(first)
        self._wait_for(write)

    def _transfer_to(self, successor: ObjectServer) -> None:
        self.injector.transfer(self._leader, successor.id)
        self.wait_until(lambda: f"{successor.id} does not lead" * (self.leaders() != [successor.id]), 2.0)

    def _play_refused_outcome(self) -> None:
        """Raft refuses the first of two outcomes, and would accept the second."""
        self._wait_for(self._send("look", 1))
        self.short_run_share, self._leader.loop.calls.append_bytes_max = 0.0, 1

        def overload(leader: ObjectServer) -> float:
            driver = leader.loop.driver

            def refuse_proposal(event: Any) -> None:
                if type(event) is not Propose:
                    return RaftDriver.step(driver, event)
                del driver.step
                driver.handlers[ProposalRefused](ProposalRefused(token=event.token, reason=RefusalReason.OVERLOADED))

            driver.step = refuse_proposal  # type: ignore[method-assign]
            return 0.1

        def gather(leader: ObjectServer) -> float:
            writes.extend([self._send("note", 3), self._send("note", 4)])
            self.in_next_run = overload
            return 0.1

        writes: list[Write] = []
        self.in_next_run = gather
        self._wait_for(self._send("look", 2))
        self._wait_for(writes[1])
        require(writes[0].is_denied and writes[1].run_count == 2, "the second call has not run again")

    def _play_rising_level(self) -> None:
        """The cluster rises to the feature level of a later release while a command runs."""
        level = FEATURE_LEVEL + 1
        for module in [one for one in sys.modules.values() if getattr(one, "__dict__", {}).get("RULES") is RULES]:
            self._patches.enter_context(patch.object(module, "RULES", (*RULES[:level], Rules(level))))
        for module in (encoding, server):
            self._patches.enter_context(patch.object(module, "FEATURE_LEVEL", level))
        for one, other in permutations(self.servers.values(), 2):  # as after the restarts of an upgrade
            one.loop.calls.levels.connected(other.id)
        self._wait_for(self._send("look", 1))

        def rise(leader: ObjectServer) -> float:
            levels = leader.loop.calls.levels
            levels.allowed = level
            leader.later(0.1, leader.put, partial(levels._raise_to, level, "identity"))
            return 0.5

        self.in_next_run = rise
        self._wait_for(write := self._send("note", 2))
        require((self.model.level, write.run_count) == (level, 2), f"{write} has not run again at the new level")

    def _play_lost_deadline_turn(self) -> None:
        """The leader crashes in the turn for a due deadline, and no further call arrives."""
        self._wait_for(self._send("book", 1, "a", 1.0, ""))

        def crash(leader: ObjectServer) -> float:
            self.at(0.2, leader.crash_and_return, leader.life)
            return 1.0

        self.in_next_run = crash
        self.wait_until(lambda: "no turn begins at the deadline" * (self.in_next_run is not None), 2.0)
        self.agenda.run_until(self.now + cluster.HEAL_SECONDS)

    def _play_edited_deadline(self) -> None:
        """The next leader has edited code, by which a seat is overdue. No further call arrives."""
        surroundings.grace_seconds = 1000.0
        self._wait_for(self._send("book", 1, "a", 0.1, ""))
        self.agenda.run_until(self.now + 1.0)
        surroundings.grace_seconds = 0.0
        self._leader.crash_and_return(self._leader.life)
        self.agenda.run_until(self.now + cluster.HEAL_SECONDS)

    def _play_hanging_command(self) -> None:
        """A command hangs on the leader, for example in a call of the operating system."""
        self._wait_for(self._send("look", 1))
        stuck, self.in_next_run = self._leader, lambda _: math.inf
        write = self._send("note", 2)
        self.wait_until(lambda: "the hanging leader stays" * (self.leaders() in ([], [stuck.id])), STUCK_SECONDS + 5.0)
        self._wait_for(write)
        stuck.crash_and_return(stuck.life)
        self.agenda.run_until(self.now + 1.0)

    def _play_quarantined_leader(self) -> None:
        """The leader enters quarantine, and can't hand over for a while. It must not begin turns without a pause."""
        self._wait_for(self._send("look", 1))
        leader, self.run_seconds_max = self._leader, 0.0
        self.injector.cut(self.injector.around(leader.id), 0.5)
        leader.at_once(leader.enter_quarantine)
        write = self._send("note", 2)
        self.agenda.run_until(self.now + 0.5)
        require(self.counters["turn"] < 40, f"the leader has begun {self.counters['turn']} futile turns")
        self._wait_for(write)
        leader.crash_and_return(leader.life)
        self.agenda.run_until(self.now + 1.0)

    def _play_stuck_app(self) -> None:
        """The leader's app is busy, so a turn can't start. Its caller must learn in time that nothing was written."""
        self._wait_for(self._send("look", 1))
        self._leader._parts.busy_until = self.now + 2.0  # type: ignore[attr-defined]
        self._send("dict_increase", "stock", "nails", 1, 0)
        self.agenda.run_until(self.now + 0.2)
        write = self._send("note", 2, seconds=1.0)
        self.agenda.run_until(self.now + 1.0 + self.settings.heartbeat_interval_seconds)  # simulated ticks are sparse
        require(write.is_denied, f"{write} has no answer at its deadline")

    # Faults, beside those of the FaultInjector

    def run_seconds(self, leader: ObjectServer) -> float:
        """Return the duration of a run that begins, and sometimes end the session of one of its calls."""
        self.count("turn")
        act, self.in_next_run = self.in_next_run, None
        if act is not None:
            return act(leader)
        sessions = [call.session for call in leader.loop.callers.awaiting_turn.get(RUNNING, ()) if call.session]
        if sessions and self.injector.is_active and self.rng.random() < 0.2:
            self._submit(CallKind.CLOSE_SESSION, b"", self.rng.choice(sessions), seconds=1.0)
        is_slow = self.injector.is_active and self.rng.random() < 0.02
        return self.rng.uniform(0.0, 1.5 if is_slow else self.run_seconds_max)

    def _lose_outcomes(self) -> None:
        """Let the leader append entries that reach no follower, and then depose it."""
        if self.injector.is_active:
            if leaders := self.leaders():
                self._muted = leaders[0]
                self.at(self.rng.uniform(0.1, 0.6), self._depose_muted, self.servers[leaders[0]])
            self.at(self.rng.uniform(2.0, 6.0), self._lose_outcomes)

    def _depose_muted(self, leader: ObjectServer) -> None:
        self._muted = ""
        if self.rng.random() < 0.5:
            self.injector._crash_soon(leader, 1.5)
        else:
            self.injector._cut_if_active(self.injector.around(leader.id), 2.0)

    def send(self, server: Any, to: str, message: PeerMessage) -> None:
        if not (server.id == self._muted and type(message) is AppendEntries):
            super().send(server, to, message)

    # Calls

    def draw_write(self) -> Write:
        rng, number = self.rng, self.next_number()
        seat, article = rng.choice("abc"), rng.choice(("nails", "screws"))
        seconds, ending = (
            rng.uniform(0.02, BOOKED_SECONDS_MAX) * rng.random(),
            rng.choice(("", "", "refusal", "failure")),
        )
        calls: list[tuple[Any, ...]] = [
            *[("book", number, seat, seconds, ending)] * 3,
            ("cancel", number, seat),
            ("note", number),
            ("look", number),
        ]
        if self.kind is Shop:
            calls += [("sell", number, article, ending)] * 3
            calls += [("dict_increase", "stock", article, number, 0), ("dict_set", "stock", "screws", number, seconds)]
        kind = rng.choice((CallKind.APPLY, CallKind.APPLY, CallKind.COMMIT))
        if rng.random() < 0.02:
            head, change = (owner_code(self.kind._geraft_name), self._outcome_count, number), [SET, [], "tickets", {}]
            forged = pack_outcome(Outcome(*head, None, b"%d" % number, NONE_RESULT, b"", pack(change)))
            return Write("forged", (number,), forged, kind, self.now)
        return self._write(kind, *rng.choice(calls))

    def _write(self, kind: CallKind, name: str, *arguments: Any) -> Write:
        message = encode_call(self.kind, name, *arguments)
        write = self.writes[message] = Write(name, arguments, message, kind, self.now)
        return write

    @property
    def _leader(self) -> ObjectServer:
        return self.servers[self.leaders()[0]]

    def _submit(
        self, kind: CallKind, message: bytes, session: SessionWrite | None, seconds: float = 30.0
    ) -> RemoteCall:
        leader, number = self._leader, self.next_number()

        def sink(calls: list[RemoteCall]) -> None:
            leader.answered(number)
            if write := self.writes.get(message):
                write.is_denied = call.error is not None and not isinstance(call.error, Refused)
                self.answered(write, call.error or call.value)

        call = RemoteCall(kind, message, deadline=leader.clock() + seconds, number=number, sink=sink, session=session)
        leader.calls[number] = call, lambda: None
        leader.later(0.0, leader.put, call)
        return call

    def _send(self, name: str, *arguments: Any, session: SessionWrite | None = None, seconds: float = 30.0) -> Write:
        """Send a write to the leader, once."""
        write = self._write(CallKind.APPLY, name, *arguments)
        write.session = session
        self._submit(write.kind, write.message, session, seconds)
        return write

    def _wait_for(self, write: Write) -> None:
        self.wait_until(lambda: f"{write} is not served" * (not write.is_answered), 5.0)

    def _open_session(self) -> SessionWrite:
        """Return the name of the first write of a new session."""
        call = self._submit(CallKind.OPEN_SESSION, b"", SessionWrite(0, 0, 0))
        self.wait_until(lambda: "no session is opened" * (call.value is None), 5.0)
        return SessionWrite(pb.OpenSessionRep.FromString(call.value).session, 1, 1)

    def _serve_and_stop(self, callers: list[Caller], seconds: float) -> None:
        for caller in callers:
            caller.done = 0
        self.wait_until(lambda: "a caller is not served" * any(not one.done for one in callers), seconds)
        for caller in callers:
            caller.stopped = True

    # Checks

    def _watch_held_time(self) -> ExitStack:
        """Let the check of claim leases count a held time from the start of the hold. applied() justifies that."""
        hold, appended = LeaderClock.hold, ClaimLeases.appended

        def watched_hold(clock: LeaderClock, *arguments: Any) -> Any:
            time = hold(clock, *arguments)
            self._held_at[time.elapsed_us / 1e6] = self.now
            return time

        def watched_append(leases: ClaimLeases, entry: EntryId, clock_seconds: float) -> None:
            for raft in (one.raft for one in self.servers.values()):
                if raft and raft.term == entry.term and raft.leadership and (held := raft.leadership.clock.held):
                    clock_seconds = self._held_at[held.elapsed_us / 1e6] * (1 + self.faults.clock_drift)
            appended(leases, entry, clock_seconds)

        stack = ExitStack()
        stack.enter_context(patch.object(LeaderClock, "hold", watched_hold))
        stack.enter_context(patch.object(ClaimLeases, "appended", watched_append))
        return stack

    def ran(self, requests: list[bytes]) -> None:
        for request in requests:
            self.writes[request].run_count += 1

    def applied(self, app: CheckedApp, index: int, entry: bytes, result: bytes | Refused) -> None:
        """Check a node that has applied a command."""
        if index not in self.states:
            self._apply_to_model(app, index, entry, result)
            self.states[index] = self.model.contents()
        require(app.contents() == self.states[index], f"a node has a wrong state after entry {index}")

    def _apply_to_model(self, app: CheckedApp, index: int, entry: bytes, result: bytes | Refused) -> None:
        model, context, write = self.model, app.context, self.writes.get(call_in(entry))
        outcomes = context.outcomes or AppliedOutcomes(Shape())  # faults may leave a new cluster below their level
        require(write is not None or not call_in(entry), f"entry {index} is a forged outcome")
        model.now, model.level = context.elapsed_seconds, context.rules.level
        model.expire_keys()
        is_skipped = index in outcomes.skipped
        if is_outcome(entry) and not is_skipped:
            self._outcome_count = read_outcome(entry).number + 1
            self.count("outcome without a call", write is None)
            model.free_seats()
        if write is not None:
            self.log("", f"entry {index} is {write}: {result!r}")
            require(not write.index, f"{write} is applied twice")
            require(not is_skipped or write.session is not None, f"{write} is skipped, although it has no session")
            require(write.sent_at <= self._held_at.get(model.now, math.inf), f"{write} has a time before its sending")
            write.index, write.result, write.is_skipped = index, result, is_skipped
            self.count("outcome skipped", is_skipped)
            self.count("call that has run again", write.run_count > 1)
            if not is_skipped:
                self._check_answer(write)
        due = min(model.seats.values(), default=math.inf) + surroundings.grace_seconds
        logged = math.inf if outcomes.deadline is None else outcomes.deadline
        require(logged <= due, f"the log has the deadline {logged} after entry {index}, but a seat is due at {due}")

    def _check_answer(self, write: Write) -> None:
        answer = _decoded(write.result)
        self.model.ticket = answer[0] if isinstance(answer, list) else 0
        expected = getattr(self.model, write.name)(*write.arguments)
        require(answer == expected, f"{write} has the wrong answer {answer}, and not {expected}")
        self.count({Refused: "refusal", CommandFailed: "failure"}[answer] if isinstance(answer, type) else write.name)

    def answered(self, write: Write, result: Any) -> None:
        """Check the answer to any attempt of a write."""
        if isinstance(result, FeatureLevelTooLow):
            require(self.level < FEATURE_LEVEL, f"{write} is refused for a level that the cluster has")
        elif write.name == "forged":
            self.count("forged outcome refused", isinstance(result, Refused))
        elif isinstance(result, int):
            write.promised_index = result
        elif isinstance(result, bytes | Refused | AnswerForgotten):
            require(write.index > 0, f"{write} is answered without an applied entry")
            is_same = isinstance(result, AnswerForgotten) or repr(result) == repr(write.result)
            require(is_same, f"{write} is answered with {result!r}, but its entry with {write.result!r}")
            write.is_answered = True

    def _describe_missed_deadlines(self) -> str:
        articles = self.model.expiries.keys() & self._leader.app.contents()[-1].keys()
        late = [*self.model.seats, *articles]
        return f"{late} do not expire" if late else ""

    def _check_final_state(self) -> None:
        self.model.now = math.inf
        self.model.expire_keys()
        self.agenda.run_until(self.now + 0.5)
        for one in self.servers.values():
            require(not one.loop.callers.any_waiting, f"{one.id} can't become idle")
            require(one.app.contents() == self.model.contents(), f"{one.id} has a wrong state at the end")
        tickets = self._leader.app.contents()[0]
        for write in self.writes.values():
            require(not (write.is_denied and write.index), f"{write} is applied, although its caller got a denial")
            is_kept = write.promised_index in (0, write.index) and not (write.promised_index and write.is_skipped)
            require(is_kept, f"{write} is acknowledged as committed, and is not applied")
            self.count("run that was discarded", write.run_count > 0 and not write.index)
            if write.index and not write.name.startswith("dict_"):
                answer = _decoded(write.result)
                ticket = answer[0] if isinstance(answer, list) else None
                require(tickets.get(write.arguments[0]) == ticket, f"the answer to {write} is not true at the end")


def _decoded(result: Any) -> Any:
    """Return the value in an answer, or the type of its error."""
    try:
        return Refused if isinstance(result, Refused) else read_answer(result)
    except CommandFailed:
        return CommandFailed


STORIES = [name.removeprefix("_play_") for name in vars(TurnsSimulation) if name.startswith("_play_")]


def run_seeds(story: str, seeds: Iterable[int]) -> Counter[str]:
    """Return the sum of the counters. Raises AssertionError."""
    return sum((TurnsSimulation(story, seed).play() for seed in seeds), Counter())


if __name__ == "__main__":
    for each in range(int(sys.argv[2]), int(sys.argv[3])):
        TurnsSimulation(sys.argv[1], each, print if "--trace" in sys.argv else None).play()

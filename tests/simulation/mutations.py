"""Mutations of the code around the core, as tests/core/mutations.py has them for the core. The simulator must find
them.

`old` must occur exactly once in its file, so update it when that line changes.
"""

from __future__ import annotations

from typing import NamedTuple


class Mutation(NamedTuple):
    """rule: its number in docs/internals/hazards.md. file: below geraft/."""

    rule: int
    name: str
    file: str
    old: str
    new: str


MUTATIONS = (
    Mutation(
        10,
        "a caller gets the answer of the entry that replaced its write",
        "runtime/loop/callers.py",
        "        for proposal in self._uncommitted:\n"
        "            fail(proposal.calls, error)\n"
        "        self._uncommitted.clear()",
        "        pass",
    ),
    Mutation(
        10,
        "a deposed leader reports that pending writes had no effect",
        "runtime/loop/call_handler.py",
        "        self._callers.writes.fail_uncommitted(\n            OutcomeUnknown(",
        "        self._callers.writes.fail_uncommitted(\n            ProposalDropped(",
    ),
    Mutation(
        10,
        "parked calls are lost when a leader is found",
        "runtime/loop/call_handler.py",
        "        for waiter in parked:\n            self._inbox.put(waiter)",
        "        pass",
    ),
    Mutation(
        10,
        "reads of a deposed leader are lost",
        "runtime/loop/call_handler.py",
        "            self.redirect(self._callers.reads.take(token))",
        "            self._callers.reads.take(token)",
    ),
    Mutation(
        10,
        "a stopping node does not answer writes that wait for their commit",
        "runtime/loop/callers.py",
        "        return [*waiting.take_all()]",
        "        return []",
    ),
    Mutation(
        10,
        "calls that wait only for the commit are answered again by the applier",
        "runtime/loop/callers.py",
        "    if proposal.wait_for_commit:\n        pairs",
        "    if False:\n        pairs",
    ),
    Mutation(
        10,
        "an entry that the app refuses with an exception is skipped",
        "runtime/applying/batches.py",
        "answer = self._process_again(command, index, error)",
        "answer = b'0 0', MakeSnapshot.NONE",
    ),
    Mutation(
        10,
        "callers get the answers of earlier entries",
        "runtime/loop/callers.py",
        "    start = proposal.first_index - first_index",
        "    start = 0",
    ),
    Mutation(
        6,
        "confirmed reads do not wait for the app",
        "runtime/loop/callers.py",
        "        while self._confirmed and self._confirmed[0][0] <= last_applied:",
        "        while self._confirmed:",
    ),
    Mutation(
        6,
        "every read is served at once",
        "runtime/loop/call_handler.py",
        "call for call in calls if call.consistency is Consistency.STALE]",
        "call for call in calls if call.consistency is not Consistency.LEASE]",
    ),
    Mutation(
        6,
        "a linearizable read is served without confirmation by a quorum",
        "runtime/loop/call_handler.py",
        "            self._driver.step(ReadRequested(token=token))",
        "            self._read_confirmed(ReadConfirmed(tokens=(token,), read_index=self._raft.commit_index))",
    ),
    Mutation(
        5,
        "a failed write to the store counts as durable",
        "runtime/log_io.py",
        "        except StorageError:\n            raise",
        "        except StorageError:\n            pass",
    ),
    Mutation(
        5,
        "replies are sent before their data is durable",
        "runtime/log_io.py",
        "        if ballot is not None or batches:\n            self._writes_bytes = size_bytes",
        "        for send in then:\n            self._transport.send(send.to, send.message)\n"
        "        if ballot is not None or batches:\n            self._writes_bytes = size_bytes",
    ),
    Mutation(
        5,
        "the vote is lost when writes are grouped",
        "runtime/log_io.py",
        "            ballot = persist.ballot or ballot",
        "            ballot = ballot",
    ),
    Mutation(
        5,
        "entries are lost when writes are grouped",
        "runtime/log_io.py",
        "            batches += persist.batches",
        "            batches = batches or list(persist.batches)",
    ),
    Mutation(
        5,
        "the ballot of the first write in a group is lost",
        "runtime/log_io.py",
        "        ballot = persist.ballot\n        batches: list[EntryBatch] = list(persist.batches)",
        "        ballot = None\n        batches: list[EntryBatch] = list(persist.batches)",
    ),
    Mutation(
        1,
        "the effect LoadEntries is ignored",
        "runtime/startup/node_components.py",
        "            LoadEntries: self.log_reader.queue.put,",
        "            LoadEntries: lambda effect: None,",
    ),
    Mutation(
        13,
        "a copy is stored while its write is being applied",
        "simple.py",
        "        return answer if isinstance(answer, tuple) else (answer, _NO_SNAPSHOT)",
        "        if isinstance(answer, tuple) and answer[1] is MakeSnapshot.COPY:\n"
        "            self.copy_snapshot(entry_index)()\n"
        "        return answer if isinstance(answer, tuple) else (answer, _NO_SNAPSHOT)",
    ),
    Mutation(
        4,
        "a feed returns uncommitted entries",
        "runtime/reads/feeds.py",
        "min(oldest - 1 if oldest else applied_index, self._durable_index())",
        "self._durable_index()",
    ),
    Mutation(
        8,
        "a feed silently skips compacted entries",
        "runtime/reads/feeds.py",
        "        return FeedPage((), after, Compacted(newest.index))",
        "        return FeedPage((), newest.index)",
    ),
    Mutation(
        10,
        "a feed returns a repeated write twice",
        "runtime/reads/feeds.py",
        "        if index > after and write is not None and cluster_state.sessions.was_applied(index):",
        "        if index > after and write is not None:",
    ),
    Mutation(
        6,
        "an inline read does not wait for the app",
        "runtime/reads/inline_reads.py",
        "applied_index >= lease_view.commit_index and ",
        "",
    ),
    Mutation(
        6,
        "the lease view is updated only after the effects of a step",
        "runtime/loop/raft_driver.py",
        "            self.lease_view = LeaseView(sole_until_seconds, raft.commit_index)\n"
        "        if self.before_effects is not None:\n"
        "            self.before_effects()\n"
        "        for effect in effects:\n"
        "            handlers[type(effect)](effect)",
        "            lease_view = LeaseView(sole_until_seconds, raft.commit_index)\n"
        "        if self.before_effects is not None:\n"
        "            self.before_effects()\n"
        "        for effect in effects:\n"
        "            handlers[type(effect)](effect)\n"
        "        self.lease_view = lease_view",
    ),
    Mutation(
        23,
        "a read joins the question in flight",
        "runtime/reads/leader_questions.py",
        "        self._in_flight.release()\n        self._send()\n",
        "        askers += self._waiting\n        self._waiting.clear()\n        self._in_flight.release()\n",
    ),
    Mutation(
        23,
        "a follower's inline read does not wait for the app",
        "runtime/reads/inline_reads.py",
        "applier.applied_index >= answer.read_index and ",
        "",
    ),
    Mutation(
        23,
        "a refused question confirms an inline read",
        "runtime/reads/inline_reads.py",
        " or not answer.read_index",
        "",
    ),
    Mutation(
        23,
        "a question without an answer confirms a read",
        "runtime/reads/follower_reads.py",
        "0 < reply.index <= raft.commit_index",
        "reply.index <= raft.commit_index",
    ),
    Mutation(
        33,
        "the read lease is published only after the effects of a step",
        "runtime/loop/raft_driver.py",
        "        if self.before_effects is not None:\n"
        "            self.before_effects()\n"
        "        for effect in effects:\n"
        "            handlers[type(effect)](effect)",
        "        for effect in effects:\n"
        "            handlers[type(effect)](effect)\n"
        "        if self.before_effects is not None:\n"
        "            self.before_effects()",
    ),
    Mutation(
        33,
        "an inline read under a read lease does not wait for the app",
        "runtime/reads/inline_reads.py",
        "applied_index >= read_lease.read_index and ",
        "",
    ),
    Mutation(
        33,
        "an inline read uses a read lease that has ended",
        "runtime/reads/inline_reads.py",
        "now < read_lease.until_seconds",
        "read_lease.until_seconds > 0",
    ),
    Mutation(
        33,
        "a queued read under a read lease does not wait for the app",
        "runtime/reads/lease_reads.py",
        "wait_for(read_index, call)",
        "wait_for(0, call)",
    ),
    Mutation(
        33,
        "a queued read uses a read lease that has ended",
        "runtime/reads/lease_reads.py",
        "self._driver.clock() < until_seconds",
        "until_seconds > 0",
    ),
    Mutation(
        33,
        "an inline read passes entries under a read lease that has ended",
        "runtime/reads/inline_reads.py",
        "self._parts.clock() >= view.until_seconds",
        "False",
    ),
    Mutation(
        33,
        "a queued read passes entries under a read lease that has ended",
        "runtime/reads/lease_reads.py",
        "elif has_lease and tail",
        "elif tail",
    ),
    Mutation(
        33,
        "a read overlooks the first pending entry",
        "runtime/reads/passing_reads.py",
        "        for batch in batches:\n",
        "        for batch in batches[1:]:\n",
    ),
    Mutation(
        33,
        "a read overlooks the pending writes of sessions",
        "runtime/reads/passing_reads.py",
        "commands.append(write[-1])",
        "pass",
    ),
    Mutation(
        33,
        "a read passes entries that have not arrived",
        "runtime/reads/lease_publisher.py",
        "read_index > raft.log.last_entry.index",
        "False",
    ),
    Mutation(
        33,
        "pending entries are reused for a later read index",
        "runtime/reads/lease_publisher.py",
        " and view.read_index == read_index",
        "",
    ),
    Mutation(
        33,
        "the run of a read lease outlives its term",
        "runtime/reads/lease_publisher.py",
        "if self.view is NO_LEASE:",
        "if not self._run:",
    ),
    Mutation(
        33,
        "the lease file misses an entry that changes a database",
        "runtime/reads/lease_publisher.py",
        "cached(examined_index + 1, read_index,",
        "cached(read_index, read_index,",
    ),
    Mutation(
        33,
        "the lease record has the commit index as its read index",
        "runtime/reads/lease_publisher.py",
        "raft.commit_index, view.read_index)",
        "raft.commit_index, raft.commit_index)",
    ),
    Mutation(
        33,
        "a dropped read lease stays in the lease file",
        "runtime/reads/lease_publisher.py",
        "            self._memory.write(None)\n",
        "",
    ),
    Mutation(
        33,
        "a new process does not clear the lease file",
        "runtime/startup/node_components.py",
        "        self._end_earlier_lease()\n",
        "",
    ),
)

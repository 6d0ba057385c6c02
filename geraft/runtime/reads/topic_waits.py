"""TopicWaits: calls that wait on the leader until an entry notifies one of their topics."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Collection, Iterable

from geraft.calls.requests import Call
from geraft.errors import ProposalDropped, Rejected
from geraft.runtime.key_authorizer import KeyAuthorizer
from geraft.runtime.loop.callers import WaitingCallers
from geraft.runtime.loop.raft_driver import RaftDriver
from geraft.threads.waiters import fail, finish
from geraft.watches.topics import KeyStart, NotifiedBatch, decode_topics, name_in

WAITED_TOPICS_MAX = 100_000
"""Maximum total number of topics of all waiting calls. Beyond it, further callers have to poll."""
RECENT_TOPICS_MAX = 10_000
RECENT_KEYS_MAX = 2000
"""Maximum number of recently notified topics, and of keys, that are remembered.

A call that waits from an older index is answered at once, because it may have missed a notification.
"""
UNASKED_SECONDS = 60.0
"""How long notifications are still recorded after the last waiting call has ended."""


class TopicWaits:
    """Answers a WAIT call once an entry after its min_index has notified one of its topics. For the node loop only.

    The answer is the commit index. A read that begins after the answer sees all entries up to that index. So the caller
    reads, and then passes the index as min_index of its next WAIT call. That works even if the leader has changed.

    A spurious wake-up costs the caller only one read. So a call is also answered at its deadline, when leadership or
    access rules change, and whenever a notification may have been missed.
    """

    def __init__(self, driver: RaftDriver, callers: WaitingCallers, key_authorizer: KeyAuthorizer) -> None:
        self._driver = driver
        self._raft = driver.raft
        self._calls = callers.awaiting_topics
        self._key_authorizer = key_authorizer
        self._rules = key_authorizer.rules()
        self._topics_of: dict[Call, list[tuple[int, KeyStart | None]]] = {}
        self._topics_count = 0
        self._waiting: dict[int, dict[KeyStart | None, set[Call]]] = {}
        """The waiting calls, by the hash of a topic and then by the key prefix that they wait for (None for any
        key)."""
        self.is_recording = False
        """Whether the applier has to report notifications. Any thread."""
        self._needed_at = 0.0
        self._recent: OrderedDict[int, tuple[int, int]] = OrderedDict()
        """Two indexes for each recently notified topic, by the topic's hash, with the oldest topic first.

        The first is the index of the topic's last notification. The second is the index of its last notification that
        applied to all keys.
        """
        self._recent_keys: deque[tuple[int, int, KeyStart]] = deque(maxlen=RECENT_KEYS_MAX)
        """The recent notifications of single keys, as tuples of entry index, hash of the topic, and key."""
        self._known_after = 0
        """Index after which _recent is complete. Notifications up to this index may be missing from it."""

    def take(self, call: Call) -> None:
        """Answer the call at once, or register it to wait. Only on the leader."""
        try:
            topics = decode_topics(call.message)
        except ValueError as error:
            fail([call], Rejected(str(error)))
            return
        self._check_rules()
        refusal = self._key_authorizer.refusal_to_wait(self._rules, call, [name_in(topic) for topic, _ in topics])
        if refusal is not None:
            fail([call], refusal)
            return
        self._needed_at = self._driver.clock()
        if not self.is_recording:
            self.is_recording, self._known_after = True, self._raft.commit_index
        wanted = list({(hash(topic), prefix) for topic, prefix in topics})
        if self._has_missed(wanted, call.min_index):
            finish([call], [self._raft.commit_index])
        elif self._topics_count + len(wanted) > WAITED_TOPICS_MAX:
            fail([call], ProposalDropped("too many calls wait for changes: poll instead"))
        else:
            self._calls[id(call)] = call
            self._topics_of[call] = wanted
            self._topics_count += len(wanted)
            for hashed, prefix in wanted:
                self._waiting.setdefault(hashed, {}).setdefault(prefix, set()).add(call)

    def _has_missed(self, wanted: list[tuple[int, KeyStart | None]], after: int) -> bool:
        """Whether an entry after this index may have notified one of the topics."""
        if not self._known_after <= after <= self._raft.commit_index:  # a restored cluster may have a shorter log
            return True
        prefixes: dict[int, set[KeyStart | None]] = {}
        for hashed, prefix in wanted:
            index, index_of_any_key = self._recent.get(hashed, (0, 0))
            if (index if prefix is None else index_of_any_key) > after:
                return True
            if index > after:
                prefixes.setdefault(hashed, set()).add(prefix)
        if not prefixes:
            return False
        keys: dict[int, list[KeyStart]] = {hashed: [] for hashed in prefixes}
        for index, hashed, key in reversed(self._recent_keys):
            if index <= after:
                break
            if hashed in keys:
                keys[hashed].append(key)
        else:
            if len(self._recent_keys) == RECENT_KEYS_MAX:
                return True
        if sum(len(prefixes[hashed]) * len(keys[hashed]) for hashed in prefixes) > RECENT_KEYS_MAX:
            return True  # comparing them would block the node loop
        return any(_matching(prefixes[hashed], keys[hashed]) for hashed in prefixes)

    def is_awaited(self, batch: NotifiedBatch) -> bool:
        """Whether a call may wait for a topic of the batch. Any thread."""
        return not batch.is_complete or any(hashed in self._waiting for hashed in batch.keys)

    def notified(self, batch: NotifiedBatch) -> None:
        """Record the notifications, and answer the calls that wait for them."""
        if not self.is_recording:
            return
        self._check_rules()
        index, recent = batch.index, self._recent
        if not batch.is_complete:
            self._known_after = max(self._known_after, index)
            self._answer(self._topics_of)
            return
        woken: set[Call] = set()
        for hashed, keys in batch.keys.items():
            _, index_of_any_key = recent.pop(hashed, (0, 0))
            recent[hashed] = index, index if keys is None else index_of_any_key
            if keys is not None:
                self._recent_keys.extend([(index, hashed, key) for key in keys])
            if (waiting := self._waiting.get(hashed)) is not None:
                for prefix in waiting if keys is None else _matching(waiting, keys):
                    woken |= waiting[prefix]
        while len(recent) > RECENT_TOPICS_MAX:
            self._known_after = max(self._known_after, recent.popitem(last=False)[1][0])
        if woken:
            self._answer(call for call in woken if call.min_index < index)

    def _check_rules(self) -> None:
        """Answer all calls if the access rules have changed, so that each is checked again."""
        rules = self._key_authorizer.rules()
        if rules is not self._rules:
            self._rules = rules
            self._answer(self._topics_of)

    def sweep(self) -> None:
        """Answer the calls whose time is up or whose callers are gone. Stop recording if no calls come any more."""
        now = self._driver.clock()
        if self._topics_of:
            self._needed_at = now
            self._answer(call for call in self._topics_of if call.deadline <= now or (call.caller and call.caller.gone))
        elif self.is_recording and now - self._needed_at > UNASKED_SECONDS:
            self.reset()

    def reset(self) -> None:
        """Answer all calls and stop recording."""
        self._answer(self._topics_of)
        self.is_recording = False
        self._recent.clear()
        self._recent_keys.clear()

    def _answer(self, calls: Iterable[Call]) -> None:
        answered = list(calls)
        for call in answered:
            del self._calls[id(call)]
            wanted = self._topics_of.pop(call)
            self._topics_count -= len(wanted)
            for hashed, prefix in wanted:
                by_prefix = self._waiting[hashed]
                by_prefix[prefix].remove(call)
                if not by_prefix[prefix]:
                    del by_prefix[prefix]
                    if not by_prefix:
                        del self._waiting[hashed]
        finish(answered, [self._raft.commit_index] * len(answered))


def _matching(prefixes: Collection[KeyStart | None], keys: list[KeyStart]) -> set[KeyStart | None]:
    """Return those prefixes that match one of the keys. None matches every key."""
    lengths = {len(prefix) for prefix in prefixes if prefix is not None}
    starts: set[KeyStart | None] = {None, *(key[:length] for length in lengths for key in keys)}
    return {start for start in starts if start in prefixes}

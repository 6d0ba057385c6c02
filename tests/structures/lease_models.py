"""Reference models of structures with leases, such as queues and locks, and of jobs."""

from __future__ import annotations

import random
from typing import Any, ClassVar

from structure_models import SECONDS, Drawn, Model

from geraft.structures import Structures
from geraft.testing.simulation.world import WALL_ZERO

CLAIMS = [b"one", b"two", b"three", b"four", b"five"]
TOKEN = "a token"
"""Stands for a token in an answer. A model can't know its number, only that it is higher than all earlier ones."""


class LeaseModel(Model):
    def __init__(self) -> None:
        super().__init__()
        self.until: dict[bytes, float] = {}
        """End of the lease of each claim."""
        self.tokens: dict[bytes, list[int]] = {}
        """Known tokens of held claims."""
        self.highest = [0, 0]

    def expire(self) -> None:
        for claim in sorted(self.until, key=lambda claim: (self.until[claim], claim)):
            if self.until.get(claim, self.now + 1) <= self.now:
                self.end(claim, "its lease ended")

    def end(self, claim: bytes, why: str) -> None:
        raise NotImplementedError

    def claim_status(self, claim: bytes) -> Any:
        """Return the status of a claim, with TOKEN in place of its token."""
        raise NotImplementedError

    def claims_renew(self, claims: list[tuple[str, bytes, float]]) -> list[Any]:
        for _, claim, seconds in claims:
            if self.claim_status(claim) not in ([], [-1]):
                self.until[claim] = max(self.now + seconds, self.until[claim] if self.feature_level > 2 else 0)
        return [self.claim_status(claim) for _, claim, _ in claims]

    def claim_end(self, name: str, claim: bytes, if_waiting: bool) -> Any:
        standing = self.claim_status(claim)
        if standing == [0] or (standing == TOKEN and not if_waiting):
            self.end(claim, "")
        return standing

    def see(self, store: Structures) -> None:
        """Check that each held claim has its earlier token, or a higher one than all others had."""
        standings = {claim: store.claim_standing("x", claim) for claim in CLAIMS}
        held = [claim for claim in CLAIMS if self.claim_status(claim) == TOKEN]
        assert [standings[claim] for claim in CLAIMS if claim not in held] == [
            self.claim_status(claim) for claim in CLAIMS if claim not in held
        ]
        for claim in sorted(held, key=lambda claim: standings[claim]):
            if claim not in self.tokens:
                assert standings[claim] > self.highest
                self.highest = self.tokens[claim] = standings[claim]
            assert standings[claim] == self.tokens[claim]


class ClaimModel(LeaseModel):
    """Claims are granted in FIFO order."""

    kind: ClassVar[str]
    limit: ClassVar[int] = 0
    exclusive: ClassVar[tuple[bool, ...]] = (True,)

    def __init__(self) -> None:
        super().__init__()
        self.waiting: list[tuple[bytes, bool]] = []
        self.held: list[tuple[bytes, bool]] = []
        self.broken = False

    @classmethod
    def draw(cls, rng: random.Random) -> Drawn:
        claim, seconds, exclusive = rng.choice(CLAIMS), rng.choice(SECONDS[1:]), rng.choice(cls.exclusive)
        claims = ("claim", cls.kind, "x", claim, seconds, exclusive, cls.limit, rng.random() < 0.8, claim)
        return rng.choice(
            [claims, claims, ("claims_renew", [("x", claim, seconds)]), ("claim_end", "x", claim, seconds > 1)]
        )

    def claim_status(self, claim: bytes) -> Any:
        if claim in dict(self.held):
            return TOKEN
        return [0] if claim in dict(self.waiting) else [-1] if self.broken else []

    def claim(
        self, kind: str, name: str, claim: bytes, seconds: float, exclusive: bool, limit: int, wait: bool, about: bytes
    ) -> Any:
        if self.claim_status(claim) == []:
            self.waiting.append((claim, exclusive))
            self.admit()
        if self.claim_status(claim) == [0] and not wait:
            self.waiting = [one for one in self.waiting if one[0] != claim]
            self.until.pop(claim, None)
            return []
        if self.claim_status(claim) != [-1]:
            self.until[claim] = self.now + seconds
        return self.claim_status(claim)

    def end(self, claim: bytes, why: str) -> None:
        del self.until[claim]
        self.tokens.pop(claim, None)
        self.held = [one for one in self.held if one[0] != claim]
        self.waiting = [one for one in self.waiting if one[0] != claim]
        self.admit()

    def admit(self) -> None:
        while self.waiting and self.fits(self.waiting[0][1]):
            self.held.append(self.waiting.pop(0))

    def fits(self, exclusive: bool) -> bool:
        if exclusive or any(alone for _, alone in self.held):
            return not self.held
        return not self.limit or len(self.held) < self.limit

    def see(self, store: Structures) -> None:
        super().see(store)
        assert [about for about, *_ in store.claim_holders(self.kind, "x")] == [claim for claim, _ in self.held]
        assert store.claim_waiting(self.kind, "x") == [claim for claim, _ in self.waiting]


class LockModel(ClaimModel):
    kind = "lock"


class RWLockModel(ClaimModel):
    kind = "rwlock"
    exclusive = (True, False, False)


class SemaphoreModel(ClaimModel):
    kind = "semaphore"
    limit = 2
    exclusive = (False,)


class ElectionModel(ClaimModel):
    kind = "election"


class PartyModel(ClaimModel):
    kind = "party"
    exclusive = (False,)


class DoubleBarrierModel(ClaimModel):
    kind = "double barrier"
    limit = 3

    def fits(self, exclusive: bool) -> bool:
        return bool(self.held) or len(self.waiting) >= 3


class BarrierModel(ClaimModel):
    kind = "barrier"
    limit = 3

    @classmethod
    def draw(cls, rng: random.Random) -> Drawn:
        if rng.random() < 0.8:
            return super().draw(rng)
        return rng.choice([("barrier_break", "x", 3), ("barrier_reset", "x"), ("barrier_reset", "x")])

    def end(self, claim: bytes, why: str) -> None:
        if claim in dict(self.waiting):
            self.barrier_break("x", 3)
        else:
            super().end(claim, why)

    def admit(self) -> None:
        if len(self.waiting) >= 3:
            self.held += self.waiting[:3]
            del self.waiting[:3]

    def barrier_break(self, name: str, parties: int) -> None:
        for claim, _ in self.waiting:
            self.until.pop(claim, None)
        self.waiting, self.broken = [], True

    def barrier_reset(self, name: str) -> None:
        self.barrier_break(name, 3)
        self.broken = False

    def see(self, store: Structures) -> None:
        super().see(store)
        assert store.barrier("x", 3).broken == self.broken


class QueueModel(LeaseModel):
    feature_level = 2  # for claims that wait

    def __init__(self) -> None:
        super().__init__()
        self.count = 0
        self.messages: list[dict[str, Any]] = []
        """In the order of `put`. ready_at: earliest time at which the message can be taken. claim: its holder."""
        self.dead: list[tuple[int, Any, int, str]] = []
        self.got = 0
        self.waiting: list[tuple[bytes, float, int]] = []
        """Claims that wait for a message, the latest one last, with the duration of the lease and attempts_max."""

    @staticmethod
    def draw(rng: random.Random) -> Drawn:
        claim, seconds, number = rng.choice(CLAIMS), rng.choice(SECONDS), rng.randint(0, 9)
        takes = ("queue_take", "x", claim, rng.choice(SECONDS[1:]), rng.choice((0, 1, 2)), rng.choice((0, 0, 1.5)))
        return rng.choice(
            [
                ("queue_put", "x", [number], rng.choice((0, 0, -1, 0.5)), seconds, 0),
                ("queue_put", "x", [number, "more"], 0, 0, 4),
                takes,
                takes,
                ("queue_acknowledge", "x", claim, number > 4),
                ("queue_give_back", "x", claim, seconds, "why"),
                ("queue_task_done", "x"),
                (rng.choice(("queue_revive", "queue_bury")), "x", rng.choice((None, [number, number + 1]))),
                ("queue_clear", "x") if number == 5 else takes,
                ("claims_renew", [("x", claim, 2.0)]),
                ("claim_end", "x", claim, seconds > 1),
            ]
        )

    def of(self, claim: bytes) -> dict[str, Any] | None:
        return next((one for one in self.messages if one["claim"] == claim), None)

    def claim_status(self, claim: bytes) -> Any:
        return TOKEN if self.of(claim) else [0] if self.waits(claim) else []

    def waits(self, claim: bytes) -> bool:
        return any(one[0] == claim for one in self.waiting)

    def stop_waiting(self, claim: bytes) -> None:
        self.waiting = [one for one in self.waiting if one[0] != claim]

    def assign(self, message: dict[str, Any]) -> None:
        """Give a new message that has become ready to a claim; for another one, all claims must ask again."""
        if not self.waiting or message["ready_at"] > self.now:
            return
        if message["attempts"]:
            for claim, *_ in self.waiting:
                self.forget(claim)
            self.waiting = []
        else:
            claim, seconds, attempts_max = self.waiting.pop(0 if self.feature_level > 2 else -1)
            message.update(claim=claim, attempts=message["attempts"] + 1, attempts_max=attempts_max)
            self.until[claim] = self.now + min(seconds, 10.0)

    def expire(self) -> None:
        while True:
            due: list[tuple[float, bytes, Any]] = [
                (until, claim, None) for claim, until in self.until.items() if until <= self.now
            ]
            if self.waiting:
                due += [(one["ready_at"], one["number"].to_bytes(8, "big"), one) for one in self.ready()]
            if not due:
                return
            _, claim, message = min(due, key=lambda one: one[:2])
            if message is None:
                self.end(claim, "its lease ended")
            else:
                self.assign(message)

    def restart_run(self) -> None:
        """An empty queue is dropped, and the next one of the name counts from 1."""
        if not self.messages and not self.dead and not self.got and not self.waiting:
            self.count = 0

    def queue_put(self, name: str, values: list[Any], priority: float, delay: float, size_max: int) -> bool:
        if 0 < size_max < len([one for one in self.messages if not one["claim"]]) + len(values):
            return False
        self.restart_run()
        for value in values:
            self.count += 1
            self.add(self.count, value, priority, self.now + delay)
        return True

    def add(self, number: int, value: Any, priority: float, ready_at: float) -> None:
        message = {"number": number, "value": value, "priority": priority, "ready_at": ready_at}
        self.messages.append({**message, "attempts": 0, "claim": b"", "attempts_max": 0})
        self.assign(self.messages[-1])
        self.messages.sort(key=lambda one: one["number"])

    def ready(self) -> list[dict[str, Any]]:
        return [one for one in self.messages if not one["claim"] and one["ready_at"] <= self.now]

    def queue_take(self, name: str, claim: bytes, seconds: float, attempts_max: int, wait_seconds: float) -> list[Any]:
        message = self.of(claim)
        if message is None:
            if not self.ready():
                if not wait_seconds or attempts_max == 1:
                    return []
                self.restart_run()
                self.stop_waiting(claim)
                self.waiting.append((claim, seconds, attempts_max))
                self.until[claim] = self.now + wait_seconds
                return [0]
            message = min(self.ready(), key=lambda one: (one["priority"], one["number"]))
            message.update(claim=claim, attempts=message["attempts"] + 1, attempts_max=attempts_max)
        self.until[claim] = self.now + seconds
        return [TOKEN, message["value"], message["attempts"]]

    def queue_clear(self, name: str) -> int:
        waiting = [one for one in self.messages if not one["claim"]]
        self.messages = [one for one in self.messages if one["claim"]]
        return len(waiting)

    def queue_acknowledge(self, name: str, claim: bytes, got: bool) -> bool:
        message = self.of(claim)
        if message is None:
            return False
        self.messages.remove(message)
        self.forget(claim)
        self.got += got
        return True

    def queue_task_done(self, name: str) -> bool:
        self.got -= (found := self.got > 0)
        return found

    def forget(self, claim: bytes) -> None:
        del self.until[claim]
        self.tokens.pop(claim, None)

    def queue_give_back(self, name: str, claim: bytes, delay: float, why: str, counts: bool = True) -> bool:
        message = self.of(claim)
        if message is None:
            return False
        self.forget(claim)
        message.update(claim=b"", ready_at=self.now + delay, attempts=message["attempts"] - (not counts))
        if counts and 0 < message["attempts_max"] <= message["attempts"]:
            self.messages.remove(message)
            self.dead.append((message["number"], message["value"], message["attempts"], why, message["priority"]))
        else:
            self.assign(message)
        return True

    def end(self, claim: bytes, why: str) -> None:
        if self.waits(claim):
            self.forget(claim)
            self.stop_waiting(claim)
        else:
            self.queue_give_back("x", claim, 0, why, bool(why) or self.feature_level < 3)

    def queue_revive(self, name: str, numbers: list[int] | None) -> int:
        found = [one for one in self.dead if numbers is None or one[0] in numbers]
        for number, value, _, _, priority in found:
            self.add(number, value, priority, self.now)
        return self.queue_bury(name, numbers)

    def queue_bury(self, name: str, numbers: list[int] | None) -> int:
        before = len(self.dead)
        self.dead = [one for one in self.dead if numbers is not None and one[0] not in numbers]
        return before - len(self.dead)

    def see(self, store: Structures) -> None:
        super().see(store)
        held = store.queue("x")
        taken = len([one for one in self.messages if one["claim"]])
        delayed = len(self.messages) - taken - len(self.ready())
        assert held.sizes() == (len(self.ready()), delayed, taken, len(self.dead))
        assert store.queue_unfinished("x") == len(self.messages) + self.got
        assert [tuple(one) for one in held.dead_letters()] == [one[:4] for one in self.dead]


class FairQueueModel(QueueModel):
    feature_level = 3

    @staticmethod
    def draw(rng: random.Random) -> Drawn:
        releases = ("queue_give_back", "x", rng.choice(CLAIMS), rng.choice(SECONDS), "", False)
        return releases if rng.random() < 0.1 else QueueModel.draw(rng)


class OnceModel(LeaseModel):
    def __init__(self) -> None:
        super().__init__()
        self.last: float | None = None
        self.running: dict[bytes, float] = {}
        self.unfinished: list[float] = []

    @staticmethod
    def draw(rng: random.Random) -> Drawn:
        claim, seconds, slot = rng.choice(CLAIMS), rng.choice(SECONDS[1:]), WALL_ZERO + rng.randint(0, 40) / 2
        return rng.choice(
            [
                ("once_begin", "x"),
                ("once_take", "x", slot, claim, seconds),
                ("once_take", "x", slot, claim, seconds),
                ("once_take_later", "x", slot, claim, seconds, 2.0, 2),
                ("once_finish", "x", claim),
                ("claim_end", "x", claim, False),
            ]
        )

    def claim_status(self, claim: bytes) -> Any:
        return TOKEN if claim in self.running else []

    def once_begin(self, name: str) -> float:
        self.last = self.wall if self.last is None else self.last
        return self.last

    def once_take(self, name: str, slot: float, claim: bytes, seconds: float) -> Any:
        self.last = self.last or 0.0
        if claim not in self.running:
            if slot > self.wall:
                return [0]
            if slot <= self.last and slot not in self.unfinished:
                return []
            self.unfinished = [one for one in self.unfinished if one != slot]
            self.last = max(self.last, slot)
            self.running[claim] = slot
        self.until[claim] = self.now + seconds
        return TOKEN

    def once_take_later(self, name: str, slot: float, claim: bytes, seconds: float, apart: float, most: int) -> Any:
        last = self.last or 0.0
        if claim not in self.running and (slot <= last or slot < last + apart or len(self.running) >= most):
            return []
        return self.once_take(name, slot, claim, seconds)

    def once_finish(self, name: str, claim: bytes) -> bool:
        if claim not in self.running:
            return False
        self.forget(claim)
        return True

    def forget(self, claim: bytes) -> float:
        del self.until[claim]
        self.tokens.pop(claim, None)
        return self.running.pop(claim)

    def end(self, claim: bytes, why: str) -> None:
        self.unfinished = sorted([*self.unfinished, self.forget(claim)])

    def see(self, store: Structures) -> None:
        super().see(store)
        last, running, unfinished = store.once_slots("x")
        assert (last, running, unfinished) == (self.last or 0.0, list(self.running.values()), self.unfinished)

"""Reference: the replica that leads. It appends the calls of a generator to the log, and records its own results."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable
from random import Random
from typing import Any

from differential.entries import Check, Entry, Finding, Machine, describe, is_failure
from differential.replicas import Replica
from geraft.app import LogTime
from geraft.common.level_rules import RULES
from geraft.common.versions import FEATURE_LEVEL
from geraft.objects.app import ObjectApp
from geraft.replicated.costly_commands import CostlyCommand

RISING = 0
"""In place of a feature level: the log begins at level 1 and reaches the newest one on its way."""
LEVELS = (*range(1, FEATURE_LEVEL + 1), RISING)
FIRST_WALL_US = 1_800_000_000_000_000
EXHAUSTED_SHARE = 0.02
"""The share of costly commands that the leader refuses as if it had too little time or memory."""

Shares = defaultdict[str, Counter[str]]
"""For each kind of call, how many calls were "refused", "empty" (no, nothing, zero) and "effective"."""


class Reference(Replica):
    """Generates a log of about `length` entries.

    random: the only source of chance for generators. findings: those that do not end the log.
    """

    leads = True

    def __init__(self, machine: Machine, seed: int, level: int, length: int) -> None:
        super().__init__(machine, [])
        self.random = Random(f"{machine.name} {seed} {level}")
        self.level = 1
        self.time = LogTime()
        self.shares: Shares = defaultdict(Counter)
        self.findings: list[Finding] = []
        self.on_state: Callable[[dict[str, Any]], None] | None = None
        """Called with the state each time it is read, for a generator that has a replica of its own."""
        self._length = length
        self._elapsed_us, self._wall_us, self._generation = 0, FIRST_WALL_US, 0
        self._rises = [(0, level)]
        """The number of entries before each rise of the feature level, and the new level."""
        if level == RISING:
            levels = [one for one in range(2, FEATURE_LEVEL) if self.random.random() < 0.7] + [FEATURE_LEVEL]
            places = sorted(self.random.sample(range(length // 10, length * 3 // 4), len(levels)))
            self._rises = list(zip(places, levels, strict=True))

    def run(self) -> None:
        call = self.machine.make_caller(self)
        while len(self.log) < self._length:
            draw = self.random.random()
            if self._rises and len(self.log) >= self._rises[0][0]:
                self._append(level=self._rises.pop(0)[1])
            elif draw < 0.02:
                self._append()
                self._take_turn(None)
            elif draw < 0.05:
                self._append(check=Check.HASH)
            elif draw < 0.055:
                self._append(check=Check.FULL_HASH)
            elif draw < 0.063:
                self._append(check=Check.STATE)
            else:
                call()
        for check in Check:
            self._append(check=check)

    def write(self, command: bytes) -> bytes | str:
        """Append the command, and return its answer."""
        answer = (self._take_turn(command) or self._append(command)).answer
        return "the command was left out" if answer is None else answer

    def _take_turn(self, call: bytes | None) -> Entry | None:
        """Append the outcome of a user's command, or of time_passed if `call` is None. Return None if there is none."""
        app = getattr(self.app, "app", None)
        if not (isinstance(app, ObjectApp) and RULES[self.level].outcomes and (call is None or app.is_own_call(call))):
            return None
        if call is not None and self.random.random() < 0.3:
            self._append()
        entries = [self._append(command, holds_time=True) for command in app.entries_for(call, len(self.log) + 1)]
        return entries[-1] if entries else None

    def count(self, label: str, outcome: Any) -> None:
        """Record the outcome of a call. None is the result of a command that has nothing to report."""
        is_empty = outcome is not None and not outcome
        self.shares[label]["refused" if is_failure(outcome) else "empty" if is_empty else "effective"] += 1

    def _append(
        self, command: bytes | None = None, *, check: Check | None = None, level: int = 0, holds_time: bool = False
    ) -> Entry:
        if not holds_time and (not self.log or self.random.random() < 0.5):
            self._pass_time()
        self.level = level or self.level
        self.log.append(entry := Entry(len(self.log) + 1, self.level, self.time, command, check))
        self.apply_next()
        return entry

    def _pass_time(self) -> None:
        random = self.random
        passed_us = random.randint(1, random.choices((1000, 200_000, 20_000_000, 5_000_000_000), (400, 590, 9, 1))[0])
        self._elapsed_us += passed_us
        self._wall_us += passed_us
        draw = random.random()
        if draw < 0.015:
            step_us = random.randint(1, random.choice((10**6, 10**8, 10**11)))
            self._wall_us += -step_us if draw < 0.008 and self.level > 1 else step_us  # level 1 never goes back
        elif draw < 0.016:
            self._generation = max(self._generation + 1, self._wall_us // 1_000_000)
        self.time = LogTime(self._elapsed_us / 1_000_000, self._wall_us / 1_000_000, self._generation)

    def _apply_command(self, entry: Entry) -> None:
        """Report and leave out a command that raises, as every node would repeat it for ever."""
        try:
            super()._apply_command(entry)
        except Exception as error:
            description = f"no node can apply {describe(entry)}: it raises {error!r:.300}"
            self.findings.append(Finding("reference", entry.index, description))
            entry.command = None

    def _apply_costly(self, entry: Entry, costly: CostlyCommand) -> Any:
        if self.random.random() < EXHAUSTED_SHARE:
            entry.verdict = False
        return super()._apply_costly(entry, costly)

    def accept(self, index: int) -> bool:
        self.log[index - 1].verdict = True
        return True

    def _observe(self, entry: Entry, field: str, found: Any) -> None:
        setattr(entry, field, found)
        if field == "state" and self.on_state is not None:
            self.on_state(found)

"""RecentCommits: the leader's cache of the latest transactions of one database, with which the next writer can begin
although the files of its own machine still lag.

A writer gets these commits with its write lease, and applies them in memory on top of the page store of its machine
(db/overlay.py). So it waits neither for that machine's node nor for a write to the page store.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from geraft.pages.commands import Commit
from geraft.pages.state import Head

KEPT_SECONDS = 1.0
"""How long an applied commit is kept. A writer whose machine lags by more waits for its node."""


class _Appended(NamedTuple):
    entry_index: int
    at: float
    commit: Commit


class RecentCommits:
    """Commits in the order of the log. Some of them may be repeated, or may be refused when they are applied."""

    def __init__(self) -> None:
        self._appended: deque[_Appended] = deque()

    def __bool__(self) -> bool:
        return bool(self._appended)

    def add(self, entry_index: int, now: float, commit: Commit) -> None:
        self._appended.append(_Appended(entry_index, now, commit))

    def drop_old(self, applied_index: int, now: float) -> None:
        appended = self._appended
        while appended and appended[0].entry_index <= applied_index and appended[0].at < now - KEPT_SECONDS:
            appended.popleft()

    def leading_to(self, head: Head, version: int, bytes_max: int) -> list[bytes]:
        """Return the commits from `version` to the durable `head`, or as many of the last ones as fit bytes_max."""
        commands, token = [], head.token
        for _, _, commit in reversed(self._appended):
            if commit.token == token:
                bytes_max -= len(commit.command)
                if commit.base_version < version or bytes_max < 0:
                    break
                commands.append(commit.command)
                token = commit.base_token
        return commands[::-1]

    def following(self, head: Head, applied_index: int) -> list[bytes]:
        """Return the commits that will follow the durable `head`, unless the log loses them."""
        commands, token = [], head.token
        for entry_index, _, commit in self._appended:
            if entry_index > applied_index and commit.base_token == token:
                commands.append(commit.command)
                token = commit.token
        return commands

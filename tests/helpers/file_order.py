"""Starts the longest test files first. If one of them began last, all other processes would be idle."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Container
from pathlib import Path

import pytest

DURATIONS = Path(__file__).parents[1] / "durations.json"
"""The seconds that each file needs, by tier. A missing or outdated number costs only time."""
SECONDS_MIN = 5
"""Shorter durations are not recorded."""


def tier_of(markers: Container[str]) -> str:
    return next((tier for tier in ("long", "extended", "slow") if tier in markers), "first")


class FileOrder:
    """A plugin of pytest that sorts the selected files by their recorded durations, and records new ones."""

    def __init__(self, is_recording: bool) -> None:
        self._is_recording = is_recording
        self._recorded: dict[str, dict[str, int]] = json.loads(DURATIONS.read_text())
        self._measured: dict[str, dict[str, float]] = defaultdict(lambda: defaultdict(float))

    @pytest.hookimpl(trylast=True)  # after -m has selected the tests
    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        parts = {
            (tier_of({mark.name for mark in item.iter_markers()}), item.nodeid.partition("::")[0]) for item in items
        }
        seconds: Counter[str] = Counter()
        for tier, file in parts:
            seconds[file] += self._recorded.get(tier, {}).get(file, 0)
        items.sort(key=lambda item: -seconds[item.nodeid.partition("::")[0]])

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._measured[tier_of(report.keywords)][report.nodeid.partition("::")[0]] += report.duration

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        is_worker = hasattr(session.config, "workerinput")
        if not self._is_recording or is_worker:
            return
        for tier, measured in self._measured.items():
            files = {**self._recorded.get(tier, {}), **measured}
            self._recorded[tier] = {
                file: round(seconds)
                for file, seconds in files.items()
                if seconds >= SECONDS_MIN and (session.config.rootpath / file).exists()
            }
        DURATIONS.write_text(json.dumps(self._recorded, indent=1, sort_keys=True) + "\n")

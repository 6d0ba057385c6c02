"""Apps with their own disks, in whole clusters: no crash makes an entry be applied twice, or omitted."""

from __future__ import annotations

from collections import Counter

import pytest

from geraft.runtime.applying.app_disk import AppDisk, AppDiskState
from geraft.storage.base import StoredState
from geraft.testing.simulation import Simulation, SimulationFailed

pytestmark = pytest.mark.slow


def test_state_and_log_stay_together_through_crashes() -> None:
    counters: Counter[str] = Counter()
    for seed in range(1, 17):
        counters.update(Simulation(seed, seconds=8, own_disks=True).run(replay=seed == 1).counters)
    assert counters["restart from the app's own disk"] > 5
    assert counters["restart from a snapshot"], "some state was too old, or ahead of the log"


def one_of_them_fails() -> None:
    with pytest.raises(SimulationFailed):
        for seed in (10, *range(1, 100)):  # 10 found it last, and soon
            Simulation(seed, seconds=8, own_disks=True).run(replay=False)


def test_lost_session_table_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    opened = AppDisk.open

    def without_sessions(self: AppDisk, state: StoredState) -> AppDiskState | None:
        found = opened(self, state)
        return None if found is None else found._replace(sessions=b"")

    monkeypatch.setattr(AppDisk, "open", without_sessions)
    one_of_them_fails()


def test_state_of_another_log_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("geraft.runtime.applying.app_disk._why_log_does_not_continue", lambda reached, held, state: "")
    one_of_them_fails()

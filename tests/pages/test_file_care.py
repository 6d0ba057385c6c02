"""When FileCare starts the snapshots that the files of databases need."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from geraft.pages.app import FileNeeds
from geraft.pages.file_care import LOOK_SECONDS, FileCare


def looks_with_a_snapshot(look_count: int, **of_manager: Any) -> list[int]:
    """Return the numbers of the looks that start a snapshot, while the files want one."""
    started: list[int] = []
    number = 0
    app: Any = SimpleNamespace(has_files=lambda: True, maintain_files=lambda **_: FileNeeds(True, None))
    usual = {"is_automatic": True, "is_storing": False, "failures": 0, "newest_index": 8}
    node: Any = SimpleNamespace(
        loop=SimpleNamespace(clock=lambda: number * LOOK_SECONDS),
        applier=SimpleNamespace(run_soon=lambda run: run(), last_whole_index=9),
        snapshots=SimpleNamespace(make=lambda: started.append(number), kept_log_bytes=0, **usual | of_manager),
        disk_reserve_bytes=int,
    )
    care = FileCare(app, node)
    while (number := number + 1) <= look_count:
        care.tick()
        care.tick()  # too early for another look
    return started


@pytest.mark.parametrize(("failures", "started"), [(0, [1, 2, 3, 4, 5, 6, 7, 8]), (1, [2, 4, 6, 8]), (3, [8])])
def test_failed_snapshots_delay_the_next_one_but_do_not_prevent_it(failures: int, started: list[int]) -> None:
    """A full disk refuses the writes by which another snapshot would become due."""
    assert looks_with_a_snapshot(8, failures=failures) == started


@pytest.mark.parametrize("of_manager", [{"is_storing": True}, {"is_automatic": False}, {"newest_index": 9}])
def test_no_snapshot_starts_beside_another_or_against_the_settings(of_manager: dict[str, Any]) -> None:
    assert looks_with_a_snapshot(3, **of_manager) == []

"""When FileCare starts the snapshots that the files of databases need."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from geraft.replicated.app_databases import FileNeeds
from geraft.runtime.file_care import FileCare


def looks_with_a_snapshot(look_count: int, **of_manager: Any) -> list[int]:
    """Return the numbers of the looks that start a snapshot, while the files want one."""
    started: list[int] = []
    number = 0
    databases: Any = SimpleNamespace(
        _geraft_has_files=lambda: True, _geraft_look_after_files=lambda **_: FileNeeds(True, None)
    )
    applier: Any = SimpleNamespace(queue=SimpleNamespace(put=lambda run: run()), last_whole_index=9, applied_index=9)
    usual = {"is_automatic": True, "is_storing": False, "failures": 0, "catalogue": SimpleNamespace(newest_index=8)}
    manager: Any = SimpleNamespace(make=lambda: started.append(number), kept_log_bytes=0, **usual | of_manager)
    disk: Any = SimpleNamespace(wanted_bytes=0)
    care = FileCare(databases, applier, manager, disk, "n1")
    while (number := number + 1) <= look_count:
        care.look_soon()
    return started


@pytest.mark.parametrize(("failures", "started"), [(0, [1, 2, 3, 4, 5, 6, 7, 8]), (1, [2, 4, 6, 8]), (3, [8])])
def test_failed_snapshots_delay_the_next_one_but_do_not_prevent_it(failures: int, started: list[int]) -> None:
    """A full disk refuses the writes by which another snapshot would become due."""
    assert looks_with_a_snapshot(8, failures=failures) == started


@pytest.mark.parametrize(
    "of_manager", [{"is_storing": True}, {"is_automatic": False}, {"catalogue": SimpleNamespace(newest_index=9)}]
)
def test_no_snapshot_starts_beside_another_or_against_the_settings(of_manager: dict[str, Any]) -> None:
    assert looks_with_a_snapshot(3, **of_manager) == []

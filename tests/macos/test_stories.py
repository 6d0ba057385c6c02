"""Clusters, structures, `geraft.open` and the examples on the imitation of macOS: the tests that they have on Linux."""

from __future__ import annotations

from pathlib import Path

import pytest
from imitated import run_python

TESTS = Path(__file__).resolve().parent.parent
pytestmark = pytest.mark.extended


@pytest.mark.interpreter
def test_demo_loses_no_write_on_macos(tmp_path: Path) -> None:
    processes = tmp_path / "processes"
    output = run_python("-m", "geraft", "demo", "--writes", 1000, "--callers", 16, processes=processes)
    assert output.splitlines()[-1] == "acknowledged 1000, lost 0"
    assert len(processes.read_text().split()) == 5, "the demo, three nodes, and one of them again"


@pytest.mark.parametrize(
    ("story", "processes_min"),
    [
        pytest.param(
            "integration/test_cluster_crashes.py::test_killing_all_nodes_at_once_loses_nothing", 7, id="nodes"
        ),
        pytest.param("structures/test_structures_cluster.py", 1, id="structures"),
        pytest.param("integration/test_own_or_attach.py -k alone", 4, id="open"),
        pytest.param("integration/test_example_programs.py", 8, id="examples"),
    ],
)
def test_what_works_on_linux_works_on_macos(tmp_path: Path, story: str, processes_min: int) -> None:
    path, *options = story.split()
    processes = tmp_path / "processes"
    own_options = ("-v", "-p", "no:cacheprovider", "--basetemp", tmp_path / "tests")
    output = run_python("-m", "pytest", TESTS / path, *options, *own_options, processes=processes)
    assert " passed" in output and " skipped" not in output
    assert len(processes.read_text().split()) >= processes_min

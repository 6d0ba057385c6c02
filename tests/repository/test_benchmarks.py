"""Long checks have limits of time and disk space, and leave no files and no processes."""

from __future__ import annotations

import ast
import os
import select
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from geraft.testing.cluster import wait_until

ROOT = Path(__file__).resolve().parents[2]
BENCHMARKS = ROOT / "benchmarks"
HELPERS = (
    "crawled_site.py",
    "growth_of_nodes.py",
    "model_processes.py",
    "nodes.py",
    "page_site.py",
    "processes.py",
    "relay.py",
    "rounds.py",
    "run_limits.py",
    "threaded_site.py",
    "usage.py",
    "web_processes.py",
)
"""Files that are only imported or started by a benchmark."""
PROGRAMS = [
    *(path for path in sorted(BENCHMARKS.glob("*.py")) if path.name not in HELPERS),
    ROOT / "tools" / "prove",
    ROOT / "tests" / "fuzz" / "fuzzing.py",
]
WAIT_SECONDS = 60

STUBBORN = """
import argparse, signal, subprocess, sys, tempfile, time
import run_limits

run_limits.GRACE_SECONDS = 0.1
parser = argparse.ArgumentParser()
parser.add_argument("--status", type=int)
parser.add_argument("--no-escape", action="store_true")
given = run_limits.parse_and_supervise(parser, keeps_failures="keeps" in __file__)
signal.signal(signal.SIGTERM, signal.SIG_IGN)
subprocess.Popen(["sleep", "120"]).send_signal(signal.SIGSTOP)
subprocess.Popen(["sleep", "120"], start_new_session=not given.no_escape)
tempfile.mkstemp(prefix="ready")
time.sleep(120) if given.status is None else sys.exit(given.status)
"""
"""A program that cleans nothing up and ignores SIGTERM. One child is stopped, and one leaves the process group."""


class Run:
    """A program whose files go to `directory`. All its processes inherit the pipe of its output."""

    def __init__(self, process: subprocess.Popen[bytes], directory: Path) -> None:
        self.process, self.directory = process, directory
        self.output = ""

    def wait_until_it_has(self, pattern: str) -> None:
        wait_until(f"{pattern} exists", lambda: list(self.directory.glob(f"*/{pattern}")), WAIT_SECONDS)

    def has_processes(self) -> bool:
        """Read the output so far, and return whether a process still has the pipe open."""
        assert self.process.stdout is not None
        while select.select([self.process.stdout], [], [], 0)[0]:
            if not (data := os.read(self.process.stdout.fileno(), 65536)):
                return False
            self.output += data.decode()
        return True

    def outcome(self) -> tuple[int, bool, list[Path]]:
        """Wait for the end; return the exit status, whether processes are left, and the files that are left."""
        return self.process.wait(WAIT_SECONDS), self.has_processes(), list(self.directory.iterdir())


@contextmanager
def started(tmp_path: Path, program: Path, *arguments: str) -> Iterator[Run]:
    (directory := tmp_path / "files").mkdir()
    command = [sys.executable, str(program), "--directory", str(directory), *arguments]
    environment = {**os.environ, "PYTHONPATH": str(BENCHMARKS)}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as process:
        try:
            yield Run(process, directory)
        finally:
            process.terminate()


def stubborn(tmp_path: Path, name: str = "program.py") -> Path:
    (tmp_path / name).write_text(STUBBORN)
    return tmp_path / name


def output_of(code: str) -> str:
    """Run the code beside the benchmarks. Their modules have names that would hide those of other tests."""
    return subprocess.check_output([sys.executable, "-c", code], cwd=BENCHMARKS, text=True, timeout=WAIT_SECONDS)


@pytest.mark.parametrize("program", PROGRAMS, ids=lambda path: path.name)
def test_every_program_parses_its_arguments_with_the_limits(program: Path) -> None:
    (main,) = (one for one in ast.parse(program.read_text()).body if getattr(one, "name", "") == "main")
    called = {ast.unparse(one.func).rpartition(".")[2] for one in ast.walk(main) if isinstance(one, ast.Call)}
    assert called & {"parse_and_supervise", "parse_args"} == {"parse_and_supervise"}


@pytest.mark.linux
@pytest.mark.extended
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP], ids=lambda number: number.name)
def test_signal_leaves_no_file_and_no_process(tmp_path: Path, number: int) -> None:
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)  # the tests may run under nohup
    try:
        with started(tmp_path, stubborn(tmp_path, "keeps.py")) as run:
            run.wait_until_it_has("ready*")
            assert run.has_processes()
            run.process.send_signal(number)
            assert run.outcome() == (128 + number, False, [])
    finally:
        signal.signal(signal.SIGHUP, before)


@pytest.mark.linux
@pytest.mark.extended
def test_benchmark_with_nodes_leaves_no_file_and_no_process_after_sigterm(tmp_path: Path) -> None:
    with started(tmp_path, BENCHMARKS / "failover.py") as run:
        run.wait_until_it_has("n1/*")
        run.process.terminate()
        assert run.outcome() == (128 + signal.SIGTERM, False, [])


@pytest.mark.linux
@pytest.mark.extended
def test_time_limit_ends_a_run(tmp_path: Path) -> None:
    with started(tmp_path, stubborn(tmp_path), "--limit-seconds", "0.5") as run:
        assert run.outcome() == (124, False, [])
    assert "time limit of 0.5 s" in run.output


@pytest.mark.linux
@pytest.mark.extended
@pytest.mark.parametrize(("name", "status"), [("keeps.py", 0), ("program.py", 3)])
def test_run_that_ends_by_itself_returns_its_status_and_leaves_nothing(tmp_path: Path, name: str, status: int) -> None:
    with started(tmp_path, stubborn(tmp_path, name), "--status", str(status)) as run:
        assert run.outcome() == (status, False, [])


@pytest.mark.linux
@pytest.mark.extended
def test_files_of_a_failure_are_kept_on_request(tmp_path: Path) -> None:
    with started(tmp_path, stubborn(tmp_path, "keeps.py"), "--status", "1") as run:
        status, has_processes, (folder,) = run.outcome()
    assert (status, has_processes) == (1, False)
    assert f"kept in {folder}" in run.output


@pytest.mark.extended
def test_processes_end_when_their_supervisor_is_killed(tmp_path: Path) -> None:
    with started(tmp_path, stubborn(tmp_path), "--no-escape") as run:
        run.wait_until_it_has("ready*")
        run.process.kill()
        wait_until("all processes have ended", lambda: not run.has_processes(), WAIT_SECONDS)


@pytest.mark.extended
def test_too_little_space_is_refused_before_anything_is_written(tmp_path: Path) -> None:
    """The table is invalid, so that the benchmark can't fill the disk if the check is broken."""
    arguments = "--megabytes", "1000000000", "--table-megabytes", "0"
    with started(tmp_path, BENCHMARKS / "large_database.py", *arguments) as run:
        assert run.outcome() == (1, False, [])
    assert f"needs 25,000,003,000 MB of disk space, but {run.directory} has" in run.output


@pytest.mark.linux
@pytest.mark.extended
def test_disk_usage_counts_hard_links_once_and_includes_deleted_open_files(tmp_path: Path) -> None:
    for name in ("linked", "deleted"):
        (tmp_path / name).write_bytes(os.urandom(100_000))
    (tmp_path / "link").hardlink_to(tmp_path / "linked")
    expected = sum((tmp_path / name).stat().st_blocks * 512 for name in ("linked", "deleted"))
    sizes = f"usage.sizes_below(pathlib.Path({str(tmp_path)!r}), [{os.getpid()}])"
    with (tmp_path / "deleted").open():
        (tmp_path / "deleted").unlink()
        assert output_of(f"import pathlib, usage; print(sum({sizes}.values()))") == f"{expected}\n"


@pytest.mark.extended
def test_pause_does_not_end_with_a_late_answer_of_the_old_leader() -> None:
    code = "import failover; print(failover.end_of_pause([0.9, 1.01, 2.5, 2.6, 9.0], since=1.0, elected_at=2.4))"
    assert output_of(code) == "2.5\n"


@pytest.mark.extended
def test_page_is_wrong_if_it_is_stale_incomplete_or_for_another_user() -> None:
    code = """
import pages
page = "<h1>user 1</h1>" + "".join(f"<a>{one}</a>" for one in pages.MENU) + "<h2>1: 5</h2>"
changes = [("", ""), (": 5", ": 4"), (": 5", ": 7"), ("h2", "p"), ("user 1", "user 2"), ("OPTION-3", "NONE")]
print([pages.is_right(page.replace(*change), 1, {1: 5}, {1: 5}) for change in changes])
"""
    assert output_of(code) == "[True, False, False, False, False, False]\n"


@pytest.mark.extended
def test_sites_alternate_and_ratios_are_taken_within_each_round() -> None:
    code = """
import rounds
figures = iter([2, 1, 10, 40, 9, 3])
rounds.compare("title", {"a": 0, "b": 0}, [lambda site: {"row": next(figures)}], [("a", "b"), ("a", "absent")], 3)
"""
    assert " ".join(output_of(code).split()) == "title a b a / b row 9.0 3.0 3.00 (2.00 to 4.00)"


@pytest.mark.linux
@pytest.mark.extended
def test_cpu_time_of_a_command_includes_a_process_that_outlives_it() -> None:
    command = "import os, time\nif not os.fork():\n    while time.process_time() < 0.5: pass"
    code = f"""
import one_node, subprocess, sys
one_node.adopt_orphans()
subprocess.run([sys.executable, "-c", {command!r}])
print(one_node.wait_for_children())
"""
    assert float(output_of(code)) > 0.45  # the system rounds CPU time down to its ticks


@pytest.mark.extended
def test_relay_delays_both_directions() -> None:
    """Load on the machine can only lengthen the round trip."""
    assert float(output_of("import relay; print(relay.Relay(0.01).measure_round_trip_seconds())")) >= 0.02

"""geraft demo: a complete run, and detection of a lost write."""

from __future__ import annotations

from pathlib import Path

import pytest
from cli_processes import Command, ForkedCluster, assert_one_line

from geraft.admin.command import Failed
from geraft.cli.demo import Demo, longest_silence

pytestmark = pytest.mark.slow


def running_below(directory: Path) -> list[str]:
    """Command lines of running processes that contain the directory."""
    lines = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            line = path.read_bytes().replace(b"\0", b" ").decode(errors="replace")
        except OSError:
            continue
        if str(directory) in line:
            lines.append(line)
    return lines


def test_demo_loses_no_write_when_the_leader_is_killed(geraft: Command, tmp_path: Path) -> None:
    done = geraft("demo", "--writes", "1000", "--callers", "16", "--directory", str(tmp_path), timeout=280)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stderr == ""
    lines = done.stdout.splitlines()
    assert lines[-1] == "acknowledged 1000, lost 0"
    for said in (
        "SIGKILL",
        "took over in term",
        "without an acknowledged write",
        "caught up with them",
        "hold the same",
    ):
        assert any(said in line for line in lines), said
    assert running_below(tmp_path) == []


def test_demo_detects_a_lost_write(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    class Forgetful(Demo):
        """Expects a value that was not written."""

        def value(self, number: int) -> bytes:
            after = number == 7 and len(self.acknowledged) == self.writes
            return b"another" if after else super().value(number)

    demo = Forgetful(tmp_path, writes=200, callers=4, seed=1)
    demo.cluster = ForkedCluster(3, tmp_path)
    with pytest.raises(Failed, match="1 acknowledged writes are not on every node"):
        demo.run()
    assert capsys.readouterr().out.endswith("acknowledged 200, lost 1\n")
    assert not any(node.running for node in demo.cluster.nodes.values())


def test_demo_rejects_a_directory_with_files(geraft: Command, tmp_path: Path) -> None:
    (tmp_path / "letter").write_text("dear")
    done = geraft("demo", "--directory", str(tmp_path))
    assert done.returncode == 2
    assert_one_line(done.stderr)


def test_longest_silence_includes_time_before_the_kill() -> None:
    assert longest_silence([1.0, 2.0, 2.5, 9.0, 9.1], since=2.2) == 6.5
    assert longest_silence([1.0, 8.0, 9.0], since=8.5) == 1.0
    assert longest_silence([], since=0.0) == 0.0

"""The screen of geraft monitor, as a function of its state, and once in a terminal with real members."""

from __future__ import annotations

import fcntl
import os
import pty
import re
import select
import signal
import struct
import subprocess
import sys
import termios
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from cli_processes import ForkedCluster, environment, geraft_command
from cluster_samples import SOUND, gone, measured, node, took

from geraft.admin.picture import ClusterSample, picture_of
from geraft.admin.watcher import ClusterEvent
from geraft.cli.monitoring.screen import Quit, Screen, ScreenPage, TransferConfirmed
from geraft.cli.monitoring.terminal import keys_in
from geraft.cli.monitoring.view import ASCII_BLOCKS, draw, plot
from geraft.client import Client
from geraft.testing.cluster import wait_until

BUSY = ClusterSample(
    12.0,
    [
        node("n1", "leader", commit_index=150, last_log_index=1150, measured=measured(took(2))),
        node("n2", commit_index=140, measured=measured(took(3))),
        node("n3", measured=measured(took(90))),
    ],
)
LEADERLESS = ClusterSample(
    12.0, [gone("n1"), node("n2", leader_id="", explanation="no leader: 1 of 3 voters answers"), gone("n3")]
)


def screen_of(look: ClusterSample = BUSY, *keys: str) -> Screen:
    screen = Screen(seeds=["n1:7001"])
    screen.update(picture_of(look, SOUND))
    for key in keys:
        assert screen.press(key) is None
    return screen


def lines_of(screen: Screen, width: int = 70, height: int = 20) -> list[str]:
    return draw(screen, width, height).plain.split("\n")


def ids_in(screen: Screen) -> list[str]:
    return [line[2:4] for line in lines_of(screen) if re.match(r"[> ][! ]n\d ", line)]


def test_screen_of_70_columns_shows_leader_members_problems_and_keys() -> None:
    screen = screen_of()
    screen.events = [ClusterEvent(1, 0.0, "good", "n1 leads term 4")]
    headline, _, heading, *rows = lines_of(screen)
    assert headline == "cluster c: n1 leads term 4, 3 of 3 answer"
    assert {"member", "role", "commits/s", "lag", "write ms"} <= set(re.split(r"\s{2,}", heading.strip()))
    assert rows[0].split()[:2] == [">", "n1"] and "leader" in rows[0]
    assert rows[2].startswith(" !n3"), "a slow member is marked by a character, not by colour alone"
    assert any(line.startswith("n3: a write to its disk takes") for line in rows)
    assert any(line.endswith("  n1 leads term 4") for line in rows)
    assert rows[-1].endswith("t transfer  ? help  q quit") and "s sort" in rows[-1]


@pytest.mark.parametrize("look", [BUSY, LEADERLESS, ClusterSample(12.0, [gone("n1")])])
def test_every_page_fits_a_terminal_of_any_size(look: ClusterSample) -> None:
    for keys in ("", "?", ["enter"], "t"):
        screen = screen_of(look, *keys)
        for width, height in [(1, 1), (7, 3), (30, 8), (70, 20), (200, 60)]:
            lines = lines_of(screen, width, height)
            assert len(lines) == height and max(map(len, lines)) <= width
    assert lines_of(Screen(seeds=["n1:7001"]))[0] == "asking n1:7001 ..."


def test_silent_seeds_are_shown_by_address() -> None:
    screen = screen_of(ClusterSample(12.0, [gone("n1") | {"id": ""}, gone("n2") | {"id": ""}]), "down", "enter")
    assert lines_of(screen)[0] == "n2:7001 at n2:7001: unreachable"
    screen.press("escape")
    assert lines_of(screen)[0] == "cluster not known: no leader, 0 of 2 answer"


def test_low_terminal_shows_members_without_empty_lines() -> None:
    lines = lines_of(screen_of(), 60, 7)
    assert [line[2:4] for line in lines[2:5]] == ["n1", "n2", "n3"] and lines[-1].endswith("q quit")


def test_wide_terminal_shows_all_columns() -> None:
    heading = lines_of(screen_of(), 200)[2]
    assert "address" in heading and "snapshot" in heading and "log size" in heading


def test_screen_without_a_leader_shows_the_reason() -> None:
    shown = "\n".join(lines_of(screen_of(LEADERLESS)))
    assert "no leader, 1 of 3 answer" in shown and "no leader: 1 of 3 voters answers" in shown
    assert " !n3" in shown and "unreachable" in shown and "n3: Connection refused" in shown
    screen = screen_of(LEADERLESS, "t")
    assert screen.prompt is None and "there is no leader" in lines_of(screen)[-2]


def test_sorting_keeps_the_selected_member() -> None:
    screen = screen_of(BUSY, "down")
    assert screen.chosen == "n2" and ids_in(screen) == ["n1", "n2", "n3"]
    while screen.sort != "write ms":
        screen.press("s")
    assert ids_in(screen) == ["n3", "n2", "n1"] and screen.chosen == "n2"
    assert "sorted by write ms, from the largest to the smallest" in lines_of(screen)[-2]
    screen.press("r")
    assert ids_in(screen) == ["n1", "n2", "n3"]
    screen.update(picture_of(ClusterSample(13.0, [*BUSY.nodes[:2], gone("n3")]), BUSY))
    assert ids_in(screen)[-1] == "n3", "unknown values come last"


def test_table_scrolls_with_the_cursor() -> None:
    many = ClusterSample(12.0, [node("n1", "leader"), *(node(f"m{number}") for number in range(10, 50))])
    screen = screen_of(many)
    for _ in range(60):
        screen.press("down")
    lines = lines_of(screen, 70, 15)
    assert any(line.startswith("> ") and screen.rows[-1]["id"] in line for line in lines)
    assert any("of 41 are shown" in line for line in lines)


def test_member_page_shows_figures_and_plots() -> None:
    screen = screen_of(BUSY, "down", "down", "enter")
    screen.points = {"n3": [[0.0, 2.0, None, 0.0], [10.0, 90.0, None, 50.0]]}
    shown = "\n".join(lines_of(screen))
    assert shown.startswith("n3 at n3:7001: follower, term 4\nfollows n1\nIt is slow: a write to its disk takes")
    assert re.search(r"^log write +median 7\d\.\d ms, 99 % in \d+\.\d ms +\S", shown, re.M)
    assert re.search(r"^lag +1050 entries", shown, re.M)
    screen.press("escape")
    assert screen.page is ScreenPage.MEMBERS


def test_transfer_needs_confirmation_and_shows_its_result() -> None:
    screen = screen_of(BUSY, "down", "t")
    assert "Transfer leadership from n1 to n2, which lacks 1050 entries?" in lines_of(screen)[-2]
    assert "y yes" in lines_of(screen)[-1]
    for key in ("x", "enter", "?"):
        assert screen.press(key) is None and screen.prompt is not None
    assert screen.press("n") is None and screen.prompt is None
    screen.press("t")
    screen.press("down")
    assert screen.press("y") == TransferConfirmed("n3")
    screen.press("t")
    assert screen.prompt is None, "one transfer at a time"
    screen.show_transfer_result("n3 leads")
    assert lines_of(screen)[-2] == "n3 leads"
    assert screen.press("q") == Quit()


def test_transfer_prompt_closes_when_the_leader_changes() -> None:
    screen = screen_of(BUSY, "t")
    screen.update(picture_of(ClusterSample(13.0, [node("n1"), node("n2", "leader", term=5), node("n3")]), BUSY))
    assert screen.prompt is None and screen.press("y") is None


def test_terminal_codes_are_decoded_into_keys() -> None:
    assert keys_in(b"\x1b[Aq\x1bOB\r\x1b") == ["up", "q", "down", "enter", "escape"]
    assert keys_in(b"\x1b[15~\x01?") == ["?"], "unknown keys are ignored"


def test_plot_is_scaled_to_the_largest_value() -> None:
    assert plot([None, 0, 1, 50, 100], ASCII_BLOCKS) == "  _=#"
    assert plot([0, None]) == ""


PROGRAM = """
import sys
from rich.console import Console
from rich.text import Text
from geraft.cli.monitoring.terminal import Terminal, TerminalClosed
try:
    with Terminal(Console()) as terminal:
        terminal.show(Text("ready"))
        while "x" not in terminal.keys(0.1):
            pass
        raise ValueError
except TerminalClosed as ended:
    sys.exit(ended.exit_code)
"""


class Watched:
    """A program in a pseudo-terminal, by default `geraft monitor`."""

    def __init__(self, *arguments: str, program: str = "", term: str = "xterm") -> None:
        self.screen, self.terminal = pty.openpty()
        self.resize(70, 20)
        self.mode = termios.tcgetattr(self.terminal)
        self.printed = b""
        self._has_matched = False
        self.process = subprocess.Popen(
            [sys.executable, "-c", program] if program else geraft_command("monitor", *arguments),
            stdin=self.terminal,
            stdout=self.terminal,
            stderr=self.terminal,
            env=environment() | {"TERM": term, "NO_COLOR": "1"},
            start_new_session=True,
        )

    def resize(self, width: int, height: int) -> None:
        fcntl.ioctl(self.terminal, termios.TIOCSWINSZ, struct.pack("HHHH", height, width, 0, 0))

    def press(self, keys: str) -> None:
        os.write(self.screen, keys.encode())

    def read(self) -> str:
        """Return the output since the last call of see(), without control codes."""
        while select.select([self.screen], [], [], 0.05)[0]:
            self.printed += os.read(self.screen, 1 << 16)
        return re.sub(r"\x1b\[[0-?]*[ -/]*[@-~]", "", self.printed.decode(errors="replace"))

    def see(self, pattern: str, *, keys: str = "") -> str:
        """Press the keys, and block until new output matches the pattern. Return the match.

        The first call searches all output since the start, as the program may print before the test looks.
        """
        if self._has_matched:
            self.read()
            self.printed = b""
        self.press(keys)
        found = wait_until(f"the screen to show {pattern!r}", lambda: re.search(pattern, self.read()), 60)
        self._has_matched = True
        return str(found and found[0])

    def end(self) -> int:
        """Block until the program has ended, and read its output meanwhile, as it could not end otherwise."""
        wait_until("the program to end", lambda: [self.read(), self.process.poll()][1] is not None, 30)
        return self.process.returncode

    @property
    def is_restored(self) -> bool:
        """Whether the terminal has its old mode, left the alternate screen, and shows the cursor."""
        self.read()
        codes = re.findall(rb"\x1b\[\?(1049|25)([hl])", self.printed)
        return termios.tcgetattr(self.terminal) == self.mode and dict(codes) == {b"1049": b"l", b"25": b"h"}


@contextmanager
def watching(*arguments: str, **options: str) -> Iterator[Watched]:
    watched = Watched(*arguments, **options)
    try:
        yield watched
    finally:
        watched.process.kill()
        watched.process.wait()
        for descriptor in (watched.screen, watched.terminal):
            with suppress(OSError):  # closed by the test
                os.close(descriptor)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("disturb", "exit_code"),
    [
        pytest.param(lambda watched: watched.process.send_signal(signal.SIGINT), 0, id="Ctrl-C"),
        pytest.param(lambda watched: watched.process.send_signal(signal.SIGTERM), 128 + 15, id="SIGTERM"),
        pytest.param(lambda watched: watched.press("x"), 1, id="exception"),
    ],
)
def test_terminal_is_restored_after_signals_and_errors(disturb: Callable[[Watched], None], exit_code: int) -> None:
    with watching(program=PROGRAM) as watched:
        watched.see("ready")
        assert not watched.is_restored
        disturb(watched)
        assert watched.end() == exit_code and watched.is_restored


@pytest.mark.extended
def test_process_ends_when_its_terminal_is_closed() -> None:
    with watching(program=PROGRAM) as watched:
        watched.see("ready")
        os.close(watched.terminal)
        os.close(watched.screen)
        assert watched.process.wait(30) == 128 + signal.SIGHUP


@pytest.mark.extended
def test_monitor_transfers_leadership_in_a_terminal(tmp_path: Path) -> None:
    with (
        ForkedCluster(2, tmp_path) as cluster,
        Client(cluster.addresses, timeout_seconds=20) as client,
        watching("--seeds", cluster.members["n1"], "--timeout", "60") as watched,
    ):
        watched.see(" leads term ")
        term = client.cluster_info().term
        outcome = r"transferred: n\d leads|was not transferred|outcome of the transfer|no leader that"
        wait_until("leadership is transferred", lambda: watched.see(outcome, keys="ty").endswith("leads"), 90)
        assert client.cluster_info().term > term
        watched.resize(60, 8)
        cluster.nodes["n2"].kill()
        watched.see("1 of 2 answer")
        watched.press("q")
        assert watched.end() == 0 and watched.is_restored
        with watching("--seeds", cluster.members["n1"], term="dumb") as dumb:
            dumb.see("(?s)1 of 2 answer.*1 of 2 answer")
            assert b"\x1b" not in dumb.printed, "a dumb terminal gets plain frames"

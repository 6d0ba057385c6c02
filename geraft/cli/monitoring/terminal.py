"""Terminal: full-screen mode and keys. The terminal is always restored, also after signals and errors."""

from __future__ import annotations

import os
import re
import select
import signal
import sys
import termios
from contextlib import suppress
from types import FrameType, TracebackType
from typing import Any, Self

from rich.console import Console
from rich.live import Live
from rich.text import Text

SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGTSTP)
CLOSED_EXIT_CODE = 128 + signal.SIGHUP
"""Exit code of a command whose terminal was closed."""
REST_OF_KEY_SECONDS = 0.05
"""Time to wait for the rest of a key code after an Esc byte, because the codes of other keys begin with that byte."""

NAMES = {
    b"\x1b[A": "up",
    b"\x1b[B": "down",
    b"\x1b[C": "right",
    b"\x1b[D": "left",
    b"\x1bOA": "up",
    b"\x1bOB": "down",
    b"\x1bOC": "right",
    b"\x1bOD": "left",
    b"\r": "enter",
    b"\n": "enter",
    b"\x7f": "backspace",
    b"\x08": "backspace",
    b"\x1b": "escape",
}
_KEY = re.compile(rb"\x1b(?:\[[0-?]*[ -/]*[@-~]|O[@-~])|[\s\S]")
_INCOMPLETE = re.compile(rb"\x1b(?:\[[0-?]*[ -/]*|O)?\Z")


class TerminalClosed(Exception):
    """The terminal was closed, or a signal ends this process. exit_code: the exit code for the command."""

    def __init__(self, exit_code: int) -> None:
        super().__init__(exit_code)
        self.exit_code = exit_code


class Terminal:
    """Full-screen mode on the terminal of this process. A context manager, for the main thread.

    Signal handlers only record the signal, and keys() acts on it, so that a signal never interrupts drawing or the
    restoration of the terminal. A second signal raises KeyboardInterrupt at once, in case the terminal blocks output.
    """

    def __init__(self, console: Console) -> None:
        self._console = console
        self._keyboard = sys.stdin.fileno()
        self._signal = 0
        self._shown = Text()
        self._handlers: dict[int, Any] = {}

    def __enter__(self) -> Self:
        self._handlers = {number: signal.signal(number, self._note) for number in SIGNALS}
        try:
            self._open()
        except BaseException:
            self._restore_handlers()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            self._close()
        finally:
            self._restore_handlers()

    def show(self, text: Text) -> None:
        """Draw the text in place of the present one. Raises TerminalClosed."""
        self._shown = text
        try:
            self._live.update(text, refresh=True)
        except OSError:
            raise TerminalClosed(CLOSED_EXIT_CODE) from None

    def keys(self, timeout_seconds: float) -> list[str]:
        """Block until keys are pressed or the timeout is over, and return them. Raises TerminalClosed.

        A key is a character, or a name such as "up".
        """
        ready = select.select([self._keyboard], [], [], timeout_seconds)[0]
        if self._signal == signal.SIGTSTP:
            self._pause()
        elif self._signal:
            raise TerminalClosed(0 if self._signal == signal.SIGINT else 128 + self._signal)
        if not ready:
            return []
        pressed = self._read()
        if _INCOMPLETE.search(pressed) and select.select([self._keyboard], [], [], REST_OF_KEY_SECONDS)[0]:
            pressed += self._read()
        return keys_in(pressed)

    def _read(self) -> bytes:
        try:
            pressed = os.read(self._keyboard, 1024)
        except OSError:
            pressed = b""
        if not pressed:
            raise TerminalClosed(CLOSED_EXIT_CODE)
        return pressed

    def _open(self) -> None:
        self._mode = termios.tcgetattr(self._keyboard)
        self._live = Live(self._shown, console=self._console, screen=True, auto_refresh=False)
        try:
            mode = termios.tcgetattr(self._keyboard)
            mode[0] &= ~termios.IXON  # Ctrl-S would block the output
            mode[3] &= ~(termios.ICANON | termios.ECHO)
            mode[6][termios.VMIN], mode[6][termios.VTIME] = 1, 0
            termios.tcsetattr(self._keyboard, termios.TCSANOW, mode)
            self._live.start(refresh=True)
        except BaseException:
            self._close()
            raise

    def _close(self) -> None:
        """Restore the terminal, if it still exists."""
        try:
            with suppress(termios.error):
                termios.tcflush(self._keyboard, termios.TCIFLUSH)  # the shell must not get unread keys
                termios.tcsetattr(self._keyboard, termios.TCSANOW, self._mode)
        finally:
            with suppress(OSError):
                self._live.stop()

    def _pause(self) -> None:
        """Suspend the process for Ctrl-Z, and draw everything again when it continues."""
        self._signal = 0
        self._close()
        signal.signal(signal.SIGTSTP, signal.SIG_DFL)
        os.kill(os.getpid(), signal.SIGTSTP)
        signal.signal(signal.SIGTSTP, self._note)
        self._open()

    def _note(self, number: int, frame: FrameType | None) -> None:
        if self._signal and number != signal.SIGTSTP:
            raise KeyboardInterrupt
        self._signal = number

    def _restore_handlers(self) -> None:
        for number, handler in self._handlers.items():
            signal.signal(number, handler)


def keys_in(pressed: bytes) -> list[str]:
    """Decode the bytes of a terminal into keys. Keys without a name or character are left out."""
    names = [NAMES.get(code) or code.decode("latin-1") for code in _KEY.findall(pressed)]
    return [name for name in names if name.isprintable()]

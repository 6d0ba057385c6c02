"""Describes this process to other processes and machines."""

from __future__ import annotations

import os
import sys
from itertools import takewhile

from geraft.names import printable

WORDS_MAX = 3
CHARACTERS_MAX = 100
COMMAND_PROGRAMS = ("manage.py", "django-admin", "django", "flask")


def describe_this_process() -> str:
    """Return the id, machine and command of this process, as in "process 4711 on web1 (manage.py shell)".

    The command is cut before the first argument that is not a plain word, as options and URLs may contain passwords.
    """
    program, *arguments = _command_line()
    words = [program, *takewhile(str.isidentifier, arguments)][:WORDS_MAX]
    return printable(f"process {os.getpid()} on {os.uname().nodename} ({' '.join(words)[:CHARACTERS_MAX]})")


def is_shell_or_command() -> bool:
    """Return whether this process is an interactive interpreter, or a command of Django or Flask that is no server.

    The commands that start servers are `run` and those whose names begin with `runserver`.
    """
    program, *arguments = _command_line()
    is_server = any(word == "run" or word.startswith("runserver") for word in arguments)
    return hasattr(sys, "ps1") or (program in COMMAND_PROGRAMS and not is_server)


def _command_line() -> list[str]:
    """Return the name of the program, without its directory, and its arguments."""
    program, *arguments = sys.argv or [""]
    if os.path.basename(program) == "__main__.py":
        program = os.path.dirname(program)
    if program in ("", "-", "-c"):
        program, arguments = sys.executable or "python", []
    return [os.path.basename(program), *arguments]

"""Describes this process in errors that are sent to other processes and machines."""

from __future__ import annotations

import os
import sys
from itertools import takewhile

from geraft.names import printable

WORDS_MAX = 3
CHARACTERS_MAX = 100


def describe_this_process() -> str:
    """Return the id, machine and command of this process, as in "process 4711 on web1 (manage.py shell)".

    The command is cut before the first argument that is not a plain word, as options and URLs may contain passwords.
    """
    program, *arguments = sys.argv or [""]
    if os.path.basename(program) == "__main__.py":
        program = os.path.dirname(program)
    if program in ("", "-", "-c"):
        program, arguments = sys.executable or "python", []
    words = [os.path.basename(program), *takewhile(str.isidentifier, arguments)][:WORDS_MAX]
    return printable(f"process {os.getpid()} on {os.uname().nodename} ({' '.join(words)[:CHARACTERS_MAX]})")

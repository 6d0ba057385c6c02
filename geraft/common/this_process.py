"""Describes this process in messages for other processes and machines, and guesses from its command line and modules
whether it is a long-running service or a short-lived shell, command or script.
"""

from __future__ import annotations

import os
import sys
from itertools import takewhile

from geraft.names import printable

WORDS_MAX = 3
CHARACTERS_MAX = 100
COMMAND_PROGRAMS = ("manage.py", "django-admin", "django", "flask")
SERVER_MODULES = ("gunicorn.arbiter", "uwsgi", "mod_wsgi", "uvicorn", "waitress", "daphne.cli", "hypercorn", "granian")
SERVICE_WORDS = ("run", "runserver", "serve")
MIGRATION_WORDS = ("migrate", "upgrade")
"""The arguments with which Django, Alembic and the programs around them migrate a database."""
COMMAND_SECONDS = 600.0
"""How long a shell or a command must run to count as a service. Some services are management commands."""
SITE_SCRIPT_SECONDS = 15.0
"""The same time for any other program that loads a site. It may be a script, or a web server that is not known."""

_has_loaded_site = False


def describe_this_process() -> str:
    """Return the id, machine and command of this process, as in "process 4711 on web1 (manage.py shell)".

    The command is cut before the first argument that is not a plain word, as options and URLs may contain passwords.
    """
    program, *arguments = _command_line()
    words = [program, *takewhile(str.isidentifier, arguments)][:WORDS_MAX]
    return printable(f"process {os.getpid()} on {os.uname().nodename} ({' '.join(words)[:CHARACTERS_MAX]})")


def is_shell_or_command() -> bool:
    """Return whether this process is an interactive interpreter, or a command of Django or Flask that is no service.

    By convention the name of a service begins with "run" or ends with "worker".
    """
    program, *arguments = _command_line()
    is_service = any(word.startswith("run") or word.endswith("worker") for word in arguments)
    return hasattr(sys, "ps1") or (program in COMMAND_PROGRAMS and not is_service)


def is_web_server() -> bool:
    """Return whether this process belongs to a known web server."""
    program, *arguments = _command_line()
    is_for_development = program in COMMAND_PROGRAMS and not {"run", "runserver"}.isdisjoint(arguments)
    return is_for_development or any(name in sys.modules for name in SERVER_MODULES)


def note_loaded_site() -> None:
    """Record that this process has loaded a Django or Flask site."""
    global _has_loaded_site
    _has_loaded_site = True


def seconds_until_lasting() -> float:
    """Return how long this process must have used a node before it is expected to go on running."""
    program, *arguments = _command_line()
    if hasattr(sys, "ps1") or any(word in MIGRATION_WORDS for word in sys.argv[1:]):
        return COMMAND_SECONDS
    if any(word in SERVICE_WORDS or word.endswith("worker") for word in arguments):
        return 0.0
    if program in (*COMMAND_PROGRAMS, "geraft"):
        return COMMAND_SECONDS
    return SITE_SCRIPT_SECONDS if _has_loaded_site and not is_web_server() else 0.0


def _command_line() -> list[str]:
    """Return the name of the program, without its directory, and its arguments."""
    program, *arguments = sys.argv or [""]
    if os.path.basename(program) == "__main__.py":
        program = os.path.dirname(program)
    if program in ("", "-", "-c"):
        program, arguments = sys.executable or "python", []
    return [os.path.basename(program), *arguments]

"""Imports the modules of geraft that a site will need while the site loads, so that forked workers share their memory
and the first request does not wait for imports.
"""

from __future__ import annotations

from collections.abc import Iterable
from importlib import import_module

from geraft.common.this_process import is_shell_or_command
from geraft.threads.late_imports import late_import

CLIENT_MODULES = ("geraft.frameworks.site_store", "geraft.node.sole_voter_reader")
NODE_MODULES = ("geraft.node.local_route",)


def preload(role: str, modules: Iterable[str] = ()) -> None:
    """Import the client and these modules, and the node if the role may run it. Do nothing in a shell or a command.

    Forked workers then share that memory, and their first request does not wait for imports.
    """
    if is_shell_or_command():
        return
    with late_import():
        for name in (*CLIENT_MODULES, *modules, *(() if role in ("attach", "spawn") else NODE_MODULES)):
            import_module(name)

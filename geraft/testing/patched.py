"""Patch the standard library with gevent on import, for processes that must do so before all other imports."""

from __future__ import annotations

import os

from gevent import events, get_hub, monkey

# At each of 25 events during patching, gevent searches all installed packages for plugins, which takes half a second in
# total. This leaves out the search; subscribers are notified as usual.
events.notify_and_call_entry_points = events.notify  # type: ignore[attr-defined]
monkey.patch_all()
_fork_of_gevent = os.fork


def _fork() -> int:
    """Fork so that gevent can't miss the end of the child.

    gevent handles SIGCHLD only after its first fork has returned. If the child ends before that, os.waitpid hangs.
    """
    if install_sigchld := getattr(get_hub().loop, "install_sigchld", None):
        install_sigchld()
    else:
        from geraft.common.private_names import report_missing  # after the patch, as it imports logging

        report_missing("gevent.Hub.loop.install_sigchld", "a test's wait for its first child process may hang")
    return _fork_of_gevent()


os.fork = _fork

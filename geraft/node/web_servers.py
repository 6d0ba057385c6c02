"""Opens the node of a site in each worker of its web server, because other machines need it before any request.

The server is recognized by the calls through which it loads the site. Tests, commands and scripts therefore open
nothing, even if they import a server. The node is opened only after the site is loaded, as the site may still change
settings, register types and connect receivers. It is never opened in a master that forks its workers, which may still
change their user or patch themselves.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from functools import partial
from itertools import count
from traceback import walk_stack
from types import FrameType
from typing import Any

from geraft.common.kept_sources import keep_sources
from geraft.common.logs import Logger
from geraft.common.no_ops import return_false
from geraft.common.this_process import note_loaded_site
from geraft.node.gunicorn_master import NO_EARLY_START, find_worker, worker_has

log = Logger(__name__)

SERVER_PACKAGES = ("gunicorn", "uvicorn", "waitress", "daphne", "hypercorn", "granian")
POLL_SECONDS = 0.02
RETRY_SECONDS = 1.0
RETRY_SECONDS_MAX = 30.0

_unfinished_loads: list[Callable[[], object]] = []


def open_with_web_server(open_node: Callable[[], object], load_rest: Callable[[], object] = lambda: None) -> None:
    """If a web server is loading the caller's site, call `open_node` in the background in each of its workers, until
    it succeeds. Otherwise open nothing. Never waits for the node.

    load_rest: a function that imports what the first request would import. It runs before `open_node`, in the thread
    that has loaded the site, as modules may bind things to their thread. Without a hook in the server, it runs only if
    the site calls finish_loading().
    """
    keep_sources()  # any process of a site may first open its node after an upgrade
    note_loaded_site()
    frames = _callers()
    packages = {_package_of(frame) for frame in frames}
    start = _in_turn(load_rest, partial(_start, open_node))
    uwsgi: Any = sys.modules.get("uwsgi")
    is_uwsgi = hasattr(uwsgi, "worker_id")
    is_mod_wsgi = hasattr(sys.modules.get("mod_wsgi"), "process_group")
    if "gunicorn" in packages:
        if not _start_with_gunicorn_worker(start):  # --preload
            os.register_at_fork(after_in_child=partial(_start_with_gunicorn_worker, start))
    elif is_uwsgi and uwsgi.worker_id() == 0:
        uwsgi.post_fork_hook = _in_turn(getattr(uwsgi, "post_fork_hook", lambda: None), start)
    elif is_uwsgi or is_mod_wsgi or packages.intersection(SERVER_PACKAGES):
        _unfinished_loads.append(load_rest)
        _start(open_node, _watch_call(_loading_call(frames)))


def finish_loading() -> None:
    """Call the functions `load_rest` for which the server has no hook."""
    while _unfinished_loads:
        _unfinished_loads.pop()()


def _start_with_gunicorn_worker(start: Callable[[], None]) -> bool:
    """Let the worker call `start` just before it serves. Return False if this process is no worker."""

    def finish_loading_site() -> None:  # one of gunicorn_master.LOADING_CALLS
        start()

    worker = find_worker()
    if worker_has(worker, "run", effect=NO_EARLY_START):
        worker.run = _in_turn(finish_loading_site, worker.run)
    return worker is not None


def _start(open_node: Callable[[], object], is_loading: Callable[[], bool] = return_false) -> None:
    from geraft.client.retry import exponential_pause
    from geraft.threads.forked_greenlets import daemon_thread
    from geraft.threads.waiters import sleep

    def run() -> None:
        while is_loading():
            sleep(POLL_SECONDS)
        reported = ""
        for failures in count():
            try:
                open_node()
                return
            except Exception as error:
                if repr(error) != reported:
                    reported = repr(error)
                    log.error("the node of this site did not start, and is tried again: %s", reported)
            sleep(exponential_pause(RETRY_SECONDS, failures, RETRY_SECONDS_MAX))

    daemon_thread(run, name="geraft start").start()


def _loading_call(frames: list[FrameType]) -> FrameType:
    """Return the call by which the server loads the site: an import, a factory or an ASGI lifespan."""
    found = frames[0]
    for frame in frames:
        if _package_of(frame) in (*SERVER_PACKAGES, "__main__"):
            break
        found = frame
    return found


def _watch_call(call: FrameType) -> Callable[[], bool]:
    """Return a function that checks, from any thread, whether this call is still on the caller's stack.

    A coroutine leaves the stack when it waits. Its return would be too late, as a lifespan lasts as long as the server.
    The function keeps only code objects, because a frame would keep the site's local variables alive.
    """
    from greenlet import getcurrent

    from geraft.threads.native import native_ident
    from geraft.threads.stacks import calls_of

    thread, caller = native_ident(), getcurrent()
    outer_codes = [frame.f_code for frame, _ in walk_stack(call)]
    return lambda: [code for code, _ in calls_of(thread, caller)[-len(outer_codes) :]] == outer_codes


def _callers() -> list[FrameType]:
    """Return the calls around the calling function, the innermost first. Its own frame would form a cycle."""
    return [frame for frame, _ in walk_stack(sys._getframe(1))][1:]


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _in_turn(*functions: Callable[[], object]) -> Callable[[], None]:
    def call_all() -> None:
        for function in functions:
            function()

    return call_all

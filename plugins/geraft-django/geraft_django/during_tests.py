"""Detects a run of the site's tests, and provides the cluster in memory that replaces the real one for them."""

from __future__ import annotations

import atexit
import os
import sys
import threading
import time
import traceback
from contextlib import ExitStack, suppress
from functools import partial
from types import FrameType
from typing import TYPE_CHECKING, Any

from django.core.exceptions import ImproperlyConfigured

from geraft.common.tested_directory import TESTED_DIRECTORY, refusal_of_tests
from geraft.sites import NODE_FINDERS
from geraft.threads.late_imports import late_import
from geraft_django import conf
from geraft_django.options import check_structures_for
from geraft_django.runner_starts import watch_runners

if TYPE_CHECKING:
    from geraft.web import Visits

TEST_COMMANDS = ("test", "testserver")
RUNNER_MODULES = ("_pytest.config", "_pytest.main", "unittest.loader", "unittest.suite")

_is_loaded_for_tests = False
_was_in_memory = False


def note_loader(command: str) -> None:
    """Record whether a test runner is loading the site. The runner sets the test environment up only after the code
    of the apps has run, and pytest only after it has imported the tests.

    command: the management command for which Django loads the apps, or "".
    """
    global _is_loaded_for_tests
    _is_loaded_for_tests |= command in TEST_COMMANDS or _is_called_by_runner(sys._getframe())
    close_site_directory()
    if not _is_loaded_for_tests:
        watch_runners(close_site_directory)


def is_cluster_in_memory() -> bool:
    """Return whether tests are running that have not asked for the real cluster. Each use of the store calls this."""
    global _was_in_memory
    is_testing = _is_loaded_for_tests or _has_runner_started() or _is_in_runner()
    is_in_memory = is_testing and not conf.has_real_cluster_in_tests()
    if is_in_memory != _was_in_memory:
        _was_in_memory = is_in_memory
        closed = [os.path.realpath(site.directory) for site in conf.loaded_sites() if site.directory and is_in_memory]
        os.environ[TESTED_DIRECTORY] = "".join(closed)
    return is_in_memory


def close_site_directory() -> None:
    """If tests are running, keep them and the processes that they start from the site's data directory."""
    with suppress(ImproperlyConfigured):  # the checks and the first use report it
        is_cluster_in_memory()


def _is_called_by_runner(frame: FrameType) -> bool:
    # The callers decide, because a real worker may import a runner, and inherits the variables of one that starts it.
    return any(caller.f_globals.get("__name__") in RUNNER_MODULES for caller, _ in traceback.walk_stack(frame))


def _is_in_runner() -> bool:
    """Return whether the main thread is within pytest or unittest, which a script has called after loading the site."""
    may_run_pytest = "pytest" in sys.modules and "PYTEST_VERSION" in os.environ
    if not (may_run_pytest or getattr(sys.modules.get("unittest.signals"), "_results", None)):
        return False
    return _is_called_by_runner(sys._current_frames().get(threading.main_thread().ident or 0) or sys._getframe())


def _has_runner_started() -> bool:
    """Return whether a test runner has set the test environment up. A shell that does so has the real models."""
    runner = sys.modules.get("django.test.runner")
    if runner is None and "pytest" not in sys.modules:
        return False
    if getattr(runner, "_worker_id", 0):
        return True  # a worker of `test --parallel` loads the apps first, and in Django 5.2 may set no environment up
    return hasattr(getattr(sys.modules.get("django.test.utils"), "_TestState", None), "saved_data")


def open_in_memory(visits: Visits) -> Any:
    """Return the object of a new cluster in memory. Like Django's LocMemCache, it keeps its data between tests."""
    with late_import():
        from geraft.frameworks.site_store import with_call_options
        from geraft.testing.memory_machine import site_cluster

    given, app, stack = conf.read_settings(), conf.read_app(), ExitStack()
    check_structures_for(app)
    cluster = stack.enter_context(site_cluster(app))
    owner = os.getpid()
    atexit.register(lambda: stack.close() if os.getpid() == owner else None)  # not in a forked child
    # Tools that freeze time replace time.monotonic. Its jump at the end of a freeze would expire every item.
    cluster.run_by(partial(time.clock_gettime, time.CLOCK_MONOTONIC))
    return with_call_options(given, cluster.object(), cluster, visits)


def refuse_site_directory(directory: str) -> None:
    """Raise ConfigError if a test is about to reach the site's real node by its directory."""
    if is_cluster_in_memory() and conf.is_site_directory(directory):
        raise refusal_of_tests(directory)


NODE_FINDERS.append(refuse_site_directory)

"""Detects a run of the site's tests, and provides the cluster in memory that replaces the real one for them."""

from __future__ import annotations

import atexit
import os
import sys
import time
import traceback
from contextlib import ExitStack
from functools import partial
from typing import TYPE_CHECKING, Any

from geraft.errors import ConfigError
from geraft.sites import NODE_FINDERS
from geraft.threads.late_imports import late_import
from geraft_django import conf
from geraft_django.options import check_structures_for

if TYPE_CHECKING:
    from geraft.web import Visits

TEST_COMMANDS = ("test", "testserver")
RUNNER_MODULES = ("_pytest.config", "_pytest.main", "unittest.loader", "unittest.suite")
TESTED_DIRECTORY = "_GERAFT_TESTED_DIRECTORY"
"""The variable by which tests keep the processes that they start from the site's data directory."""

_is_loaded_for_tests = False


def note_loader(command: str) -> None:
    """Record whether a test runner is loading the site. The runner sets the test environment up only after the code
    of the apps has run, and pytest only after it has imported the tests.

    command: the management command for which Django loads the apps, or "".
    """
    global _is_loaded_for_tests
    # The callers decide, because a real worker may import a runner, and inherits the variables of one that starts it.
    callers = {frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(sys._getframe())}
    if command in TEST_COMMANDS or not callers.isdisjoint(RUNNER_MODULES):
        _is_loaded_for_tests = True
        for site in conf.loaded_sites():
            if site.directory and not conf.has_real_cluster_in_tests():
                os.environ[TESTED_DIRECTORY] = os.path.realpath(site.directory)


def is_cluster_in_memory() -> bool:
    """Return whether tests are running that have not asked for the real cluster. Each use of the store calls this."""
    is_testing = _is_loaded_for_tests or ("unittest" in sys.modules and (_has_runner_started() or _is_test_script()))
    return is_testing and not conf.has_real_cluster_in_tests()


def _is_test_script() -> bool:
    """Return whether the main script has loaded the site itself, and runs unittest. A view may run unittest too."""
    if not getattr(sys.modules.get("unittest.signals"), "_results", None):
        return False
    unittest = sys.modules["unittest"]
    return any(
        one is unittest or (type(one) is type and issubclass(one, unittest.TestCase))
        for one in list(vars(sys.modules["__main__"]).values())
    )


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
    """Raise ConfigError if a test, or a process that it has started, is about to reach the site's real node."""
    is_tested = os.environ.get(TESTED_DIRECTORY) == os.path.realpath(directory) or is_cluster_in_memory()
    if is_tested and conf.is_site_directory(directory) and not conf.has_real_cluster_in_tests():
        raise ConfigError(
            f"tests must not use the site's real node in {directory}: if they need a node, set"
            ' GERAFT["REAL_CLUSTER_IN_TESTS"] = True, with a DIRECTORY for tests'
        )


NODE_FINDERS.append(refuse_site_directory)

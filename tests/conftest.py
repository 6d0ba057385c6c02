"""Additional options for pytest, and settings that must exist before grpc is imported."""

from __future__ import annotations

import faulthandler
import gc
import os
import signal
import sqlite3
import sys
from collections.abc import Generator, Iterator
from functools import partialmethod
from typing import Any

# Tests start hundreds of processes. If the environment forbids stored bytecode, each would compile geraft again.
os.environ["PYTHONDONTWRITEBYTECODE"] = ""
# geraft sets this when it first uses gRPC. Some tests use gRPC before that, and forked children would then abort.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
# Tests must not depend on installed plugins, neither here nor in the processes that they start.
os.environ["GERAFT_PLUGINS_OFF"] = "all"
# Nor on the secret of a cluster that the developer uses.
os.environ.update(GERAFT_SECRET="", GERAFT_SECRET_FILE="", GERAFT_PLAIN="")

import pytest
from click.testing import CliRunner, Result
from file_order import FileOrder
from first_tier import FirstTier
from gevent._hub_local import get_hub_if_exists
from hypothesis import HealthCheck, settings
from leftover_nodes import LeftoverNodes

from geraft.common import logs, this_process
from geraft.structures.coordination.lease_renewer import Lease
from geraft.testing.certificates import Certificates
from geraft.testing.cluster import wait_until
from geraft.threads.stalls import stall_detector

# A shell that starts the tests in the background lets them ignore Ctrl-C, and all their child processes too.
if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    signal.signal(signal.SIGINT, signal.default_int_handler)
sys.dont_write_bytecode = False
gc.disable()  # until all tests are found

IS_CI = bool(os.environ.get("CI"))

# The time of an example depends on the load of the machine, not on the property. CI has fixed seeds, so that its result
# depends on the commit alone. Other runs try new examples.
settings.register_profile("geraft", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=IS_CI)
settings.load_profile("geraft")

# Tests read stdout, stderr and their sum from one result. The runner of click 8.1 offers either the parts or the sum.
if hasattr(CliRunner(), "mix_stderr"):
    CliRunner.__init__ = partialmethod(CliRunner.__init__, mix_stderr=False)
    Result.output = property(lambda result: result.stdout + result.stderr)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    if sys.platform != "linux":
        for item in items:
            if item.get_closest_marker("linux") or "rocksd" in item.nodeid.lower():  # a store that needs Linux
                item.add_marker(pytest.mark.skip(reason="needs Linux"))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Fail a required test that is skipped in CI, for example because a program or the history of git is missing."""
    report = yield
    if report.skipped and IS_CI and item.get_closest_marker("required"):
        report.outcome = "failed"
        report.longrepr = f"CI must run this test, but it was skipped: {report.longrepr}"
    return report


def freeze_surviving_objects() -> None:
    """Exclude the objects that are in use now from later garbage collections, as nearly all stay for the whole run.

    A full collection pauses every thread of the process, and so every node of a test. If it examined all that earlier
    files have imported and cached, the pause would exceed an election timeout on a busy machine.
    """
    gc.collect()
    gc.freeze()


def end_leftover_leases() -> None:
    """Stop renewing the locks and messages that a file has not released.

    Their node has stopped, so a thread would report their loss seconds later, in the captured log of another test.
    """
    for referrer in gc.get_referrers(Lease):
        if type(referrer) is Lease:
            referrer.gone = True


def pytest_collection_finish() -> None:
    freeze_surviving_objects()
    gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> Generator[None, object, object]:
    """Clean up after each file. A fixture of this file would not cover the tests of plugins."""
    result = yield
    if nextitem is not None and nextitem.path != item.path:
        end_leftover_leases()
        freeze_surviving_objects()
    return result


class LastResort:
    """Ends a process whose test does not end at its timeout, for example because its clean-up waits too.

    It prints the stack of every thread. If several processes share the tests, another process is started, and the test
    counts as failed. Without this, such a test would block all others.
    """

    def __init__(self) -> None:
        self._stderr = os.dup(2)  # the stderr of the process, as pytest captures that of a test

    def _ends_in(self, seconds: float) -> None:
        faulthandler.dump_traceback_later(seconds, exit=True, file=self._stderr)

    @pytest.hookimpl(tryfirst=True)
    def pytest_timeout_set_timer(self, settings: Any) -> None:
        self._ends_in(settings.timeout + 60)

    @pytest.hookimpl(trylast=True)
    def pytest_exception_interact(self, node: object) -> None:
        """Limit the clean-up of a failed test, for which pytest's timeout does not apply any more."""
        if isinstance(node, pytest.Item):
            self._ends_in(60)

    @pytest.hookimpl(tryfirst=True)
    def pytest_timeout_cancel_timer(self) -> None:
        faulthandler.cancel_dump_traceback_later()


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(LastResort())
    config.pluginmanager.register(LeftoverNodes())
    config.pluginmanager.register(FirstTier())
    config.pluginmanager.register(FileOrder(is_recording=config.getoption("--record-durations")))


@pytest.fixture(scope="session")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    """Directories with credentials, created at their first use and shared by all tests."""
    return Certificates(tmp_path_factory.mktemp("certificates"))


@pytest.fixture(autouse=True, scope="module")
def no_node_is_left_running() -> Iterator[None]:
    """Fail a file that leaves a node or a host running. Its threads would disturb later tests of the process."""
    before = set(stall_detector._hubs)
    yield
    wait_until("the nodes of this file have stopped", lambda: set(stall_detector._hubs) <= before)


@pytest.fixture(autouse=True)
def gevent_knows_the_time() -> None:
    """Update the time of gevent's loop. After a pause it is late, so a timeout of the test would expire at once."""
    hub: Any = get_hub_if_exists()
    if hub is not None:
        hub.loop.update_now()


@pytest.fixture(autouse=True)
def every_line_is_logged() -> None:
    """Reset the limits of loggers, so that messages of earlier tests do not suppress those of this one."""
    logs._lines.clear()


@pytest.fixture(autouse=True)
def sqlite_reports_no_tracebacks() -> None:
    """Restore the default of sqlite3. An import of Datasette in an earlier test changes it for the whole process."""
    sqlite3.enable_callback_tracebacks(False)


@pytest.fixture(autouse=True)
def process_has_no_site() -> None:
    """Forget the sites of earlier tests, which would delay the first vote of a node."""
    this_process._has_loaded_site = False


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--rewrite", action="store_true", help="write what the scenarios print now into tests/scenarios/*.txt"
    )
    parser.addoption("--record-durations", action="store_true", help="update tests/durations.json from this run")

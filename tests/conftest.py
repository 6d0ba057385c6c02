"""Options of our own for pytest, and what must be set before anything imports grpc."""

from __future__ import annotations

import faulthandler
import gc
import os
import sys
from typing import Any

# Tests start hundreds of processes: where the environment forbids to keep bytecode, each would compile geraft anew.
os.environ["PYTHONDONTWRITEBYTECODE"] = ""
# geraft sets it when it first uses gRPC; some tests do so before that, and children of a fork then abort.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")
# What is installed here is no part of what is tested, in the processes of the tests and in those that they start.
os.environ["GERAFT_PLUGINS_OFF"] = "all"

import pytest
from gevent._hub_local import get_hub_if_exists
from hypothesis import settings

from geraft.common import logs
from geraft.testing.certificates import Certificates

sys.dont_write_bytecode = False
gc.disable()  # until all tests are found

# How long an example takes says how busy the machine is, not whether the property holds.
settings.register_profile("geraft", deadline=None)
settings.load_profile("geraft")


LONGEST_FIRST = (
    *("test_web.py", "test_simulation.py", "test_storages.py", "test_tutorials.py", "test_chaos.py", "test_groups.py"),
    *("test_found_mutations.py", "test_hosts.py", "test_situations.py", "test_membership.py", "test_own_or_attach.py"),
    *("test_snapshots.py", "test_exactly_once.py", "test_cluster_crashes.py", "test_patched_host.py", "test_host.py"),
    *("test_docs.py", "test_upgrades.py", "test_structures_under_kills.py", "test_models.py", "test_sqlite_damage.py"),
    "test_power_loss.py",
)
"""Files of tests that take from half a minute to minutes: one that came last would keep all processes but its own idle.
"""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    places = {name: place for place, name in enumerate(LONGEST_FIRST)}
    items.sort(key=lambda item: places.get(item.path.name, len(places)))


def pytest_collection_finish() -> None:
    """What has been loaded by now stays: whoever looks for garbage need not go through all of it again and again."""
    gc.collect()
    gc.freeze()
    gc.enable()


class LastResort:
    """Ends a process whose test does not end at its timeout, as when it waits again while it cleans up.

    It writes what every thread was doing. Where several processes share the tests, another is started, and the test is
    said to have failed. Without this, such a test would hold up all others until somebody looks.
    """

    def __init__(self) -> None:
        self._stderr = os.dup(2)  # that of the process: a test's own is kept from view

    def _ends_in(self, seconds: float) -> None:
        faulthandler.dump_traceback_later(seconds, exit=True, file=self._stderr)

    @pytest.hookimpl(tryfirst=True)
    def pytest_timeout_set_timer(self, settings: Any) -> None:
        self._ends_in(settings.timeout + 60)

    @pytest.hookimpl(trylast=True)
    def pytest_exception_interact(self, node: object) -> None:
        """A test that failed has no timeout any more, and still has to clean up."""
        if isinstance(node, pytest.Item):
            self._ends_in(60)

    @pytest.hookimpl(tryfirst=True)
    def pytest_timeout_cancel_timer(self) -> None:
        faulthandler.cancel_dump_traceback_later()


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(LastResort())


@pytest.fixture(scope="session")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Certificates:
    """Directories with credentials, made when they are asked for, and kept for all tests."""
    return Certificates(tmp_path_factory.mktemp("certificates"))


@pytest.fixture(autouse=True)
def gevent_knows_the_time() -> None:
    """A loop that stood still believes it is as early as then, and a timeout of the test's own would end at once."""
    hub: Any = get_hub_if_exists()
    if hub is not None:
        hub.loop.update_now()


@pytest.fixture(autouse=True)
def every_line_is_logged() -> None:
    """What a test before has logged too often is not left out of this one's log."""
    logs._lines.clear()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--rewrite", action="store_true", help="write what the scenarios print now into tests/scenarios/*.txt"
    )

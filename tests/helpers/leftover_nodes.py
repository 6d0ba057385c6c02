"""Stops the nodes and hosts that a failed test has left running in this process, so that no other test fails for it."""

from __future__ import annotations

from collections.abc import Generator, Iterator

import pytest

from geraft import RaftHost, RaftNode
from geraft.node import raft_host, raft_node, takeover
from geraft.node.opened_node import OpenedNode, _NodeAccess

Running = OpenedNode | RaftHost | RaftNode


def running() -> set[Running]:
    """Return the hosts and nodes of this process, and the objects of geraft.open that wait to take a node over."""
    # Iterating over a WeakSet fails if another thread starts a node meanwhile. Copying its references is atomic.
    references = raft_host._running.data.copy() | raft_node._running.data.copy()
    found = {reference() for reference in references}
    for queue in takeover._successors.copy().values():
        waiting = [queue._first, *(reference() for reference in queue._others)]
        found |= {each._opened for each in waiting if isinstance(each, _NodeAccess)}
    return found - {None}


class LeftoverNodes:
    """A plugin of pytest, as a fixture of conftest.py would not cover the tests of geraft's plugins.

    A test owns all that starts while it runs, except in the setup of a fixture that outlives it. The nodes of a test
    that passes are left alone, so that the check at the end of its file reports them.
    """

    def __init__(self) -> None:
        self._of_others: set[Running] = set()
        self._has_failed = False

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self) -> None:
        self._of_others, self._has_failed = running(), False

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, request: pytest.FixtureRequest) -> Generator[None, object, object]:
        before = running()
        result = yield  # if this raises, the fixture has no teardown, and its nodes belong to the test
        if request.scope != "function":
            self._of_others |= running() - before
        return result

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        self._has_failed |= report.failed
        if report.when == "teardown":
            self._stop_leftovers()  # of a fixture that failed
        return report

    @pytest.fixture(autouse=True)
    def failed_test_stops_its_nodes(self) -> Iterator[None]:
        """Stop the nodes after the teardown of the test's other fixtures, and before the check of its file."""
        yield
        self._stop_leftovers()

    def _stop_leftovers(self) -> None:
        if self._has_failed:
            # Nodes come last: a waiting object would take one over, and a host stops its own in parallel.
            for leftover in sorted(running() - self._of_others, key=lambda each: isinstance(each, RaftNode)):
                leftover.stop()

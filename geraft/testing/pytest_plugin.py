"""The pytest plugin of geraft: fixtures raft_cluster (real processes), simulated_cluster (virtual time) and
patient_limits (for slow machines).

pytest loads this module in every run where geraft is installed. So the module defers its imports until a test requests
a fixture, by which time each conftest.py has done its monkey-patching and other early setup. docs/toolkit/testing.md
shows how to use the fixtures.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any, Literal, Protocol

import pytest

if TYPE_CHECKING:
    from geraft.testing.cluster import Cluster
    from geraft.testing.simulation import Faults

    class SimulatedCluster(Protocol):
        """The function that the fixture simulated_cluster returns."""

        def __call__(
            self,
            app_factory: Callable[[], Any] | None = None,
            commands: Any = None,
            *,
            seeds: Iterable[int] = range(1, 11),
            nodes: int = 3,
            seconds: float = 20.0,
            faults: Faults | None = None,
        ) -> Counter[str]: ...


SEEDS = range(1, 11)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.getgroup("geraft").addoption(
        "--geraft-seeds",
        metavar="FIRST:LAST",
        help="seeds that simulated_cluster runs instead of those of the test",
    )


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers",
        "raft_cluster(size=3, options=(), linked=False, patched=0): what the fixture raft_cluster starts; linked: with"
        " links that can be cut and slowed",
    )
    config.addinivalue_line(
        "markers",
        "real_limits(*names, **seconds): the time limits of geraft, or groups of them, that the fixture patient_limits"
        " must leave as they are in this test, or set to these seconds; without arguments, all limits",
    )


_IS_PATIENT = pytest.StashKey[bool]()


@pytest.fixture(scope="session")
def patient_limits(pytestconfig: pytest.Config) -> Iterator[None]:
    """Make geraft's short time limits patient for the rest of the run, also in child processes.

    A test that needs one of these limits to expire names it in the marker real_limits.

    With patient limits, a leader whose process exits is still replaced at once. But if the leader runs behind a proxy,
    or on your own gRPC server, its replacement takes a minute.
    """
    from geraft.testing.patience import patient_except, using_limits

    pytestconfig.stash[_IS_PATIENT] = True
    with using_limits(patient_except()):
        yield


def _limits_of(node: Any) -> AbstractContextManager[None]:
    """Return a context with the limits that the markers of a test or a file ask for."""
    markers = list(node.iter_markers("real_limits"))
    if not markers or not node.config.stash.get(_IS_PATIENT, False):
        return nullcontext()
    from geraft.testing.patience import patient_except, using_limits

    if any(not marker.args and not marker.kwargs for marker in markers):
        return using_limits({})
    names = [name for marker in markers for name in marker.args]
    seconds = {name: value for marker in reversed(markers) for name, value in marker.kwargs.items()}
    return using_limits(patient_except(*names, **seconds))


def _scope_of_a_file(fixture_name: str, config: pytest.Config) -> Literal["module", "function"]:
    """Projects without patient limits get no fixture of the scope "module", as their tests may belong to no module."""
    return "module" if "patient_limits" in config.getini("usefixtures") else "function"


@pytest.fixture(autouse=True, scope=_scope_of_a_file)
def _geraft_limits_of_the_file(request: pytest.FixtureRequest) -> Iterator[None]:
    """Apply the file's marker real_limits to the clusters that its tests share."""
    with _limits_of(request.node):
        yield


@pytest.fixture(autouse=True)
def _geraft_limits_of_the_test(request: pytest.FixtureRequest) -> Iterator[None]:
    with _limits_of(request.node):
        yield


LOG_SECONDS = 10.0


class _CurrentLogCapture(pytest.LogCaptureFixture):  # type: ignore[misc]  # final only for type checkers
    @property
    def handler(self) -> Any:
        """Wait until the queued log records of geraft's threads have reached the log handler, and return the
        handler.

        All methods of caplog read the records through this property.
        """
        log_queue = sys.modules.get("geraft.threads.log_queue")
        if log_queue is not None:
            log_queue.flush_logs(LOG_SECONDS)
        return super().handler


@pytest.fixture
def caplog(caplog: pytest.LogCaptureFixture) -> pytest.LogCaptureFixture:
    """Replace pytest's caplog by a version that waits for the queued records of geraft's threads before each read."""
    caplog.__class__ = _CurrentLogCapture
    return caplog


@pytest.fixture
def raft_cluster(request: pytest.FixtureRequest, tmp_path: Any) -> Iterator[Cluster]:
    """A running Cluster of `geraft serve` processes on loopback.

    For another number of nodes, mark the test with `@pytest.mark.raft_cluster(size=5)`. The marker takes three
    more arguments. With `linked=True`, the test can cut and slow down the links between the nodes. `patched` is the
    number of nodes that run with gevent's monkey-patching. `options` is a list of options for `geraft serve`.

    Data and logs are below tmp_path, which pytest keeps for a while. The processes end with the test.
    """
    from geraft.testing.cluster import Cluster, LinkedCluster

    marker = request.node.get_closest_marker("raft_cluster")
    options = dict(marker.kwargs) if marker is not None else {}
    if marker is not None and marker.args:
        options["size"] = marker.args[0]
    kind = LinkedCluster if options.pop("linked", False) else Cluster
    directory = tmp_path / "raft_cluster"
    directory.mkdir()
    with kind(directory, **options) as cluster:
        yield cluster


@pytest.fixture
def simulated_cluster(request: pytest.FixtureRequest) -> SimulatedCluster:
    """Return a function that simulates a cluster with your app on virtual time, once for each of its `seeds`.

    Call it as simulated_cluster(app_factory, commands). It returns counts of notable events, such as writes with an
    unknown outcome. It raises SimulationFailed if a check fails. For example, nodes that hold equal data must compute
    equal hashes of that data.

    app_factory: creates a SimpleRaftApp, a RaftApp, a DiskRaftApp or a replicated object. Without an app, the
    simulation uses a built-in state machine that reads and writes single values.
    commands: a sequence from which simulated callers choose, or a function that makes a command from a random.Random.
    For a replicated object, pass record(Bank, story).commands.
    """
    from geraft.testing.simulation import Simulation

    wanted = request.config.getoption("--geraft-seeds")

    def play(
        app_factory: Callable[[], Any] | None = None,
        commands: Any = None,
        *,
        seeds: Iterable[int] = SEEDS,
        nodes: int = 3,
        seconds: float = 20.0,
        faults: Faults | None = None,
    ) -> Counter[str]:
        met: Counter[str] = Counter()
        for seed in _range(wanted) if wanted else seeds:
            met.update(
                Simulation(
                    seed, nodes=nodes, seconds=seconds, faults=faults, app_factory=app_factory, commands=commands
                )
                .run()
                .counters
            )
        return met

    return play


def _range(text: str) -> range:
    first, _, last = text.partition(":")
    try:
        return range(int(first), int(last or first) + 1)
    except ValueError:
        raise pytest.UsageError(f"--geraft-seeds {text!r} is not of the form FIRST:LAST") from None

"""The plugins of an earlier release pass their own tests on the present geraft, unchanged."""

from __future__ import annotations

import configparser
import os
import subprocess
import sys
from collections.abc import Callable
from itertools import product
from pathlib import Path

import pytest

from geraft.common.time_limits import VARIABLE

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parent.parent.parent
RELEASES = ("614f0cd", "72b142d", "f8d2845", "2957283", "5eb6709", "d450a23", "a900b93")
PLUGINS = ("audit", "django", "flask", "jobs", "otel", "prometheus", "web")
IN_CI = {(RELEASES[-1], "django"), (RELEASES[-1], "flask")}
TEST_HELPERS = {"d450a23": ["tests/undurable_commits.py"], "a900b93": ["tests/undurable_commits.py"]}
"""The files outside the plugins that their tests import."""
REWORDED = "test_a_load_balancer_is_told_why_a_node_can_not_be_opened"
"""This test of 614f0cd looks for a path in a public message, which no longer contains paths."""


@pytest.fixture(scope="module")
def released(request: pytest.FixtureRequest, export: Callable[..., Path]) -> Path:
    """The plugins of a release, and the pages and helpers that their tests use."""
    directory = export(request.param, "plugins", "docs", "README.md", "setup.cfg", *TEST_HELPERS.get(request.param, ()))
    for plugin in (directory / "plugins").iterdir():
        describe(plugin)
    return directory


def describe(plugin: Path) -> None:
    """Write the metadata of an installed plugin where it is found first, so that its entry points are used."""
    settings = configparser.ConfigParser(interpolation=None)
    settings.read(plugin / "setup.cfg")
    name, version = settings["metadata"]["name"], settings["metadata"]["version"]
    described = plugin / f"{name.replace('-', '_')}-{version}.dist-info"
    described.mkdir(exist_ok=True)  # pytest sets the fixture up again for each plugin
    (described / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n")
    if settings.has_section("options.entry_points"):
        groups = settings["options.entry_points"].items()
        (described / "entry_points.txt").write_text("".join(f"[{group}]\n{found}\n" for group, found in groups))


@pytest.mark.parametrize(
    ("released", "name"),
    [pytest.param(*pair, marks=() if pair in IN_CI else pytest.mark.extended) for pair in product(RELEASES, PLUGINS)],
    indirect=["released"],
)
def test_a_released_plugin_passes_its_tests(released: Path, name: str) -> None:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GERAFT_")}
    plugins = [str(plugin) for plugin in (released / "plugins").iterdir()]
    environment["PYTHONPATH"] = os.pathsep.join([*plugins, str(released / "tests"), str(ROOT)])
    if name == "audit":  # its tests connect it, and a second connection lasts until the garbage collector runs
        environment["GERAFT_PLUGINS_OFF"] = "all"
    if name == "jobs":  # one of its tests passes as much time as a call has by default
        environment.pop(VARIABLE, None)
    module = f"import geraft, geraft_{name} as plugin; print(geraft.__file__, plugin.__file__)"
    found = subprocess.run(
        [sys.executable, "-c", module], cwd=released, env=environment, capture_output=True, text=True, check=False
    )
    if "ModuleNotFoundError" in found.stderr:
        pytest.skip(found.stderr.splitlines()[-1])
    present, earlier = found.stdout.split()
    assert Path(present).is_relative_to(ROOT) and Path(earlier).is_relative_to(released)
    options = ["-q", "-p", "no:cacheprovider", "-m", "not slow and not long", "-k", f"not {REWORDED}"]
    tests = subprocess.run(
        [sys.executable, "-m", "pytest", *options, f"plugins/geraft-{name}/tests"],
        cwd=released,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
    )
    assert tests.returncode == 0 and " passed" in tests.stdout, tests.stdout[-5000:] + tests.stderr[-2000:]

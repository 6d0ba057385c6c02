"""Each plugin passes its tests in an environment with only geraft and the plugin's own dependencies."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

pytestmark = [pytest.mark.long, pytest.mark.timeout(1800)]  # installs everything again from a package index

ROOT = Path(__file__).resolve().parents[2]
ALONE = [
    "geraft-audit",
    "geraft-django",
    "geraft-flask",
    "geraft-flask[cache,limits]",
    "geraft-jobs[apscheduler]",
    "geraft-jobs[celery]",
    "geraft-otel[test]",
    "geraft-prometheus[test]",
    "geraft-web",
]
"""Plugins with extras support several other packages, each of which is optional."""


class Environment:
    """A virtual environment with geraft."""

    def __init__(self, directory: Path) -> None:
        subprocess.run([ROOT / "tools" / "make-venv", sys.executable, directory], check=True, timeout=600)
        self._python = directory / "bin" / "python"
        self.install("-e", f"{ROOT}[test]", "pytest-timeout")

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
        return subprocess.run(
            [self._python, "-m", *arguments], cwd=ROOT, env=environment, capture_output=True, text=True, check=False
        )

    def install(self, *packages: str) -> None:
        done = self.run("pip", "--disable-pip-version-check", "install", "-q", "--no-build-isolation", *packages)
        if "No matching distribution" in done.stderr:
            pytest.skip(f"no index has all of this: {done.stderr[-500:]}")
        assert done.returncode == 0, done.stderr

    def installed(self) -> set[str]:
        listed = self.run("pip", "--disable-pip-version-check", "list", "--format=freeze").stdout.split()
        return {line.partition("==")[0] for line in listed}


@pytest.fixture(scope="module")
def environment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Environment]:
    yield Environment(tmp_path_factory.mktemp("alone") / "venv")


@pytest.mark.parametrize("plugin", ALONE)
def test_plugin_works_with_its_declared_dependencies_only(environment: Environment, plugin: str) -> None:
    name = plugin.partition("[")[0]
    before = environment.installed()
    try:
        environment.install("-e", f"{ROOT / 'plugins' / name}{plugin.removeprefix(name)}")
        tests = environment.run(
            "pytest", "-q", "-p", "no:cacheprovider", "-m", "not (slow or extended or long)", f"plugins/{name}/tests"
        )
        assert tests.returncode == 0 and " passed" in tests.stdout, tests.stdout[-5000:] + tests.stderr[-2000:]
    finally:
        environment.run("pip", "uninstall", "-q", "-y", *(environment.installed() - before))

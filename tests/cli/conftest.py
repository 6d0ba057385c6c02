"""Fixtures that run the command line in processes of its own, as users do."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator

import pytest
from cli_processes import Command, ForkedCluster, environment

from geraft.admin.local_cluster import LocalCluster
from geraft.testing.fork_server import run_program


@pytest.fixture(scope="session")
def geraft() -> Command:
    """Runs `geraft` with the arguments until it exits, in a fork of a process that has loaded it where that is
    possible.
    """

    def run(*arguments: str, stdin: str = "", timeout: float = 60.0) -> subprocess.CompletedProcess[str]:
        return run_program(arguments, environment(), stdin=stdin, timeout_seconds=timeout)

    return run


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Three nodes in processes of their own. Tests must not stop or block them."""
    with ForkedCluster(3, tmp_path_factory.mktemp("cluster")) as cluster:
        yield cluster

"""Keeps a site's tests, and the processes that they start, from the site's real data directory."""

import os

from geraft.errors import ConfigError

TESTED_DIRECTORY = "_GERAFT_TESTED_DIRECTORY"
"""The environment variable that holds the real path of that directory while the tests run."""


def refuse_tested_directory(directory: str | os.PathLike[str]) -> None:
    if os.environ.get(TESTED_DIRECTORY) == os.path.realpath(directory):
        raise refusal_of_tests(directory)


def refusal_of_tests(directory: str | os.PathLike[str]) -> ConfigError:
    return ConfigError(
        f"tests must not use the site's real node in {directory}: if they need a node, set"
        ' GERAFT["REAL_CLUSTER_IN_TESTS"] = True, with a DIRECTORY for tests'
    )

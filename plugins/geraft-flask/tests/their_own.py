"""Run the backend tests of cachelib, Flask-Caching and limits on the backends of geraft_flask.

    pip download --no-deps --no-binary :all: cachelib flask-caching limits          # and unpack them
    python plugins/geraft-flask/tests/their_own.py cachelib-0.17.2 flask_caching-2.5.1 limits-5.8.0

The versions should be the installed ones. It takes about two minutes. Each package has a backend in memory for one
process; this replaces it by ours, on a cluster in memory with the clock of this machine. LEFT_OUT lists the tests that
do not apply. This module is also the pytest plugin that replaces the backends.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

from geraft_flask import cache, rate_limits

from geraft import PerProcess
from geraft.structures import Structures
from geraft.testing.memory import MemoryCluster

TESTS = {
    "cachelib": ["tests/test_simple_cache.py"],
    "flask_caching": ["tests"],
    "limits": ["tests/test_storage.py", "tests/test_strategy.py", "--noconftest"],
}
LEFT_OUT = {
    "cachelib": ["threshold_zero", "prune_old_entries"],
    # Tests of other backends, of the class of a cache, and of serializers, which ours does not use.
    "flask_caching": ["redis", "memcache", "test_init", "dict_config", "serializer", "purge", "deprecated"],
    "limits": ["MovingWindow"],  # a strategy that our storage does not support
}
NOT_NEEDED = {"cachelib": ["xprocess"], "flask_caching": ["xprocess"], "limits": ["redis", "pytest_lazy_fixtures"]}
"""Modules that the tests import only for other backends."""


def new_store(clock: Callable[[], float] = time.monotonic) -> Structures:
    cluster = MemoryCluster(Structures)
    cluster.run_by(clock)
    return cluster.object()


def stand_in_for_cachelib() -> None:
    import cachelib

    class OnCluster(cache.GeraftCache):
        serializer = None  # some tests wrap it; this cache serializes nothing with it

        def __init__(self, threshold: int = 500, **options: Any) -> None:
            super().__init__(store=new_store(), maxsize=threshold, **options)

    cachelib.SimpleCache = OnCluster


def stand_in_for_flask_caching() -> None:
    import cachelib.simple
    from flask_caching import backends

    def own_store() -> Structures:
        return new_store(lambda: cachelib.simple.time())  # the tests replace this clock

    class OnCluster(cache.GeraftCache, backends.BaseCache):
        def __init__(self, threshold: int = 500, **options: Any) -> None:
            super().__init__(store=own_store(), maxsize=threshold, **options)

        @classmethod
        def factory(cls, app: Any, *given: Any) -> cache.GeraftCache:
            app.extensions.setdefault("geraft", PerProcess(own_store))
            return cache.flask_caching(app, *given)

    backends.SimpleCache = OnCluster


def stand_in_for_limits() -> None:
    from limits import storage

    class OnCluster(rate_limits.GeraftStorage):
        STORAGE_SCHEME = ["memory"]  # noqa: RUF012  by which it takes the place of theirs

        def __init__(self, uri: str | None = None, wrap_exceptions: bool = False, **options: Any) -> None:
            super().__init__(uri, wrap_exceptions, store=new_store(), **options)

    storage.MemoryStorage = OnCluster


def main() -> int:
    here, failed = Path(__file__).resolve().parent, 0
    for given in sys.argv[1:]:
        directory = Path(given).resolve()
        library = next(one for one in TESTS if directory.name.replace("-", "_").lower().startswith(one))
        wanted = " and ".join(["memory"] * (library == "limits") + [f"not {one}" for one in LEFT_OUT[library]])
        command = [sys.executable, "-P", "-m", "pytest", "-q", "-c", os.devnull, "--rootdir", str(directory)]
        command += ["-p", "their_own", "-p", "no:cacheprovider", *TESTS[library], *(["-k", wanted] if wanted else [])]
        path = os.pathsep.join(filter(None, [str(here), os.environ.get("PYTHONPATH", "")]))
        print(f"== {directory.name}", flush=True)
        failed |= subprocess.call(command, cwd=directory, env={**os.environ, "PYTHONPATH": path, "TESTS_OF": library})
    return failed


if __name__ == "__main__":
    sys.exit(main())
elif library := os.environ.get("TESTS_OF"):
    for module in NOT_NEEDED[library]:
        if find_spec(module) is None:
            sys.modules[module] = MagicMock()
    globals()[f"stand_in_for_{library}"]()

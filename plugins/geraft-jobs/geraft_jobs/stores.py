"""Resolves the `store` setting of a scheduler, of Tasks or of a broker to the cluster's Structures object. The setting
may be that object, a function that returns it, or an import path.
"""

from __future__ import annotations

from collections.abc import Callable
from pkgutil import resolve_name
from typing import Any

from geraft import PerProcess
from geraft.errors import ConfigError
from geraft.sites import STORES_OF_TESTS
from geraft.structures import Structures
from geraft.threads.per_process import ProcessLocal

Given = Structures | Callable[[], Structures] | str


def store_of_tests() -> Any:
    """Return the object in memory that replaces the cluster while the tests of a site run; None at other times."""
    for find in STORES_OF_TESTS:
        if (held := find()) is not None:
            return held
    return None


class ClusterLocal[T](ProcessLocal[T]):
    """A ProcessLocal that makes its object again when the tests of a site replace the cluster."""

    _replacement: Any = None

    def get(self, make: Callable[[], T]) -> T:
        if (held := store_of_tests()) is not self._replacement:
            self._replacement, self._made = held, None
        return super().get(make)


class PerCluster[T](PerProcess[T]):
    """A PerProcess that keeps its object in a ClusterLocal."""

    def __init__(self, make: Callable[[], T]) -> None:
        super().__init__(make)
        self._local = ClusterLocal()


def store_of(given: Given) -> PerProcess[Structures]:
    """Return the store, which is looked up or created at its first use in each process.

    given: the Structures object that geraft.open returned, a function that returns it, or "package.module:name" of
    either.

    Writes are retried until their outcome is known. So a store that is based on a Client needs exactly_once=True;
    otherwise ConfigError is raised.
    """
    if isinstance(given, Structures):
        given = for_schedulers(given)

    def find() -> Structures:
        found = given
        if isinstance(found, str):
            try:
                found = resolve_name(found)
            except (ValueError, ImportError, AttributeError) as error:
                raise ConfigError(
                    f"the store {given!r} was not found; its form must be MODULE:NAME: {error}"
                ) from error
        if not isinstance(found, Structures) and callable(found):
            found = found()
        if not isinstance(found, Structures):
            raise ConfigError(f"the store must be the result of geraft.open(directory, Structures), not {found!r}")
        return for_schedulers(found)

    return PerCluster(find)


def for_schedulers(store: Structures) -> Structures:
    """Return a view of the store with the call options that schedulers need.

    In particular, reads must not be stale, because a stale read could return runs that have already ended.
    """
    return store.with_options(exactly_once=True, consistency="linearizable")

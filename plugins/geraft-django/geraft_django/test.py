"""GeraftTestMixin: tests of a site without nodes. Each test begins with the same state."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

from geraft.frameworks.site_store import with_call_options
from geraft.testing.memory import MemoryCluster
from geraft.testing.memory_machine import site_cluster
from geraft_django import conf, opened


class GeraftTestMixin:
    """Gives a test case a cluster in memory for cache, sessions, locks and the store.

        class ShopTests(GeraftTestMixin, TestCase):
            def test_a_code_is_gone_after_a_minute(self):
                self.client.post("/code/")
                self.cluster.pass_time(60)
                ...

    The writes of a test are undone at its end; those of setUpTestData stay for all tests of the class. Time passes only
    by pass_time.

    To simulate an outage, set `self.cluster.unreachable = NoLeader("cut off")`, with the class from geraft.errors.
    Every call to the cluster then raises that exception.

    Without the mixin, the items of caches expire in real time, which tools such as freezegun do not affect.
    """

    cluster: MemoryCluster[Any]
    """The cluster that the tests of the class share."""

    @staticmethod
    @contextmanager
    def cluster_in_memory() -> Iterator[MemoryCluster[Any]]:
        """Use an in-memory cluster within the block, like GeraftTestMixin does, for example in a pytest fixture.
        Yields the cluster."""
        given = conf.read_settings()
        with site_cluster(conf.read_app()) as cluster:
            opened._in_tests.append(with_call_options(given, cluster.object(), cluster, opened.visits))
            try:
                yield cluster
            finally:
                opened._in_tests.pop()

    @classmethod
    def setUpClass(cls) -> None:
        cls.cluster = cls.enterClassContext(cls.cluster_in_memory())  # type: ignore[attr-defined]
        super().setUpClass()  # type: ignore[misc]

    def run(self, result: Any = None) -> Any:
        has_cluster = hasattr(self, "cluster")  # unittest does not set a skipped class up
        with self.cluster.rolled_back() if has_cluster else nullcontext():
            return super().run(result)  # type: ignore[misc]

"""A cluster with declared variables is upgraded from 0.7.0, whose state hash leaves them out."""

from __future__ import annotations

import runpy
import shutil
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from rolling_upgrades import PROGRAMS, ROOT, STEP_SECONDS, Node, export

from geraft.client import Client
from geraft.common.versions import FEATURE_LEVEL
from geraft.errors import GeraftError
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = [
    pytest.mark.slow,  # two releases, each node is restarted
    pytest.mark.required,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not shutil.which("git") or not (ROOT / ".git").exists(), reason="needs the history"),
]
SETTINGS = "state_check_entries=10", "election_timeout_seconds=0.2", "heartbeat_interval_seconds=0.04"
"""Two checks of the default hash are ten election timeouts apart."""


class Site:
    """Three nodes of a class in programs/stock.py, which begin with release 0.7.0."""

    def __init__(self, directory: Path, class_name: str, stack: ExitStack) -> None:
        self.members = dict(zip(("n1", "n2", "n3"), free_addresses(3), strict=True))
        bootstrap = ",".join(f"{id}={address}" for id, address in self.members.items())
        self.nodes = {id: Node(id, directory, bootstrap, f"stock:{class_name}") for id in self.members}
        earlier = export("0.7.0", directory / "earlier")
        for node in self.nodes.values():
            stack.callback(node.kill)
        with ThreadPoolExecutor() as pool:
            list(pool.map(lambda node: node.start(earlier, *SETTINGS), self.nodes.values()))
        self.client = stack.enter_context(Client(list(self.members.values()), STEP_SECONDS, exactly_once=True))
        self.shop: Any = runpy.run_path(str(PROGRAMS / "stock.py"))[class_name].over(self.client)
        self.order_count = 0

    @contextmanager
    def ordering(self) -> Iterator[None]:
        has_ended = threading.Event()

        def order() -> None:
            for number in count():
                self.shop.order("tea", f"buyer {number % 50}")
                self.order_count += 1
                if has_ended.wait(0.01):  # leaves the processor to the nodes
                    return

        with ThreadPoolExecutor() as pool:
            orders = pool.submit(order)
            try:
                yield
            finally:
                has_ended.set()
            orders.result()

    def wait_for_orders(self) -> None:
        goal = self.order_count + 30
        wait_until("more orders", lambda: self.order_count >= goal, STEP_SECONDS)

    def upgrade(self, id: str, *, by_crash: bool = False) -> None:
        self.wait_for_orders()
        if not by_crash:
            self.nodes[id].stop()
        self.nodes[id].kill()
        self.nodes[id].start(ROOT, *SETTINGS)
        self.wait_for_orders()

    def complete_upgrade(self) -> None:
        self.upgrade("n2")
        self.upgrade("n3", by_crash=True)
        for address in self.members.values():
            wait_until("the level", lambda at=address: self.client.status(at).feature_level == FEATURE_LEVEL)  # type: ignore[misc]
        self.wait_for_orders()

    def wait_for_report(self, id: str) -> None:
        """Wait until the leader reports that exactly this node differs; "" for no node."""
        expected = f"the state of {id} differs from the majority's" if id else ""

        def is_reported() -> bool:
            with suppress(GeraftError):
                status = self.client.status(self.members[self.client.wait_for_leader(STEP_SECONDS)])
                return status.leader_id == status.id and status.state_difference.partition(" at ")[0] == expected
            return False

        wait_until(f"the report {expected!r}", is_reported, STEP_SECONDS)

    def logged_differences(self) -> set[str]:
        lines = (line for node in self.nodes.values() for line in node.log_path.read_text().splitlines())
        return {line for line in lines if "differ" in line or "another hash" in line}

    def assert_whole(self) -> None:
        index = self.shop.order.commit("coffee", "ann")
        for address in self.members.values():
            assert self.client.status(address).state_error == ""
            with Client(address, STEP_SECONDS) as client:
                shop = type(self.shop).over(client, consistency="stale").with_options(min_index=index)
                assert shop.sold("tea") == self.order_count


def test_rule_18_default_hash_covers_declared_variables_only_after_the_upgrade(tmp_path: Path) -> None:
    with ExitStack() as stack:
        site = Site(tmp_path, "Shop", stack)
        with site.ordering():
            site.upgrade("n1", by_crash=True)
            assert site.logged_differences() == set()
            # A report that comes and goes proves that the two releases compare their hashes, and find them equal.
            for id in ("n1", ""):
                site.shop.change_attribute_on(id)
                site.wait_for_report(id)
            provoked = site.logged_differences()
            site.complete_upgrade()
            assert site.logged_differences() == provoked
            for id in ("n2", ""):
                site.shop.change_variable_on(id)
                site.wait_for_report(id)
        site.assert_whole()


@pytest.mark.extended
def test_upgrade_with_declared_variables_quarantines_no_node(tmp_path: Path) -> None:
    with ExitStack() as stack:
        site = Site(tmp_path, "HashedShop", stack)
        with site.ordering():
            site.upgrade("n1", by_crash=True)
            site.complete_upgrade()
        site.assert_whole()
        assert site.logged_differences() == set()

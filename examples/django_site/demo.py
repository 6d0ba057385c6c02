"""Three copies of this site take orders, and the leader's processes are killed: python examples/django_site/demo.py

Each copy stands for a machine. It is a gunicorn with two workers, which start the node. In the end the demo reads all
orders from each copy, and exits with 1 unless every acknowledged order is there and was counted once.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, suppress
from http.client import HTTPException
from itertools import count, pairwise
from pathlib import Path
from typing import Any

import geraft
from geraft.admin.local_cluster import directory_on_disk
from geraft.errors import GeraftError
from geraft.opening import storage_in
from geraft.security.secret import new_secret
from geraft.storage.store_lock import holder_of, is_held
from geraft.testing.ports import free_addresses

SITE = Path(__file__).resolve().parent
NAMES = ("n1", "n2", "n3")
PRODUCTS = ("tea", "coffee", "cocoa")
CUSTOMERS = 6
WAIT_SECONDS = 90.0
"""Time limit for the start of a machine, and for the next acknowledged order."""


class Machine:
    """One copy of the site, with a directory and a process group of its own."""

    def __init__(self, name: str, directory: Path, variables: dict[str, str]) -> None:
        self.name = name
        (self._address,) = free_addresses(1)
        self._lock_path = storage_in(directory / name).lock_path
        self._log = directory / f"{name}.log"
        self._environment = {**os.environ, **variables, "GERAFT_DIRECTORY": str(directory / name)}
        self._server: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        command = [sys.executable, "-m", "gunicorn", "--bind", self._address]
        with self._log.open("ab") as log:
            self._server = subprocess.Popen(
                command, cwd=SITE, env=self._environment, stdout=log, stderr=log, start_new_session=True
            )

    def kill(self) -> None:
        """End gunicorn, its workers and the node with SIGKILL."""
        if self._server is not None:
            with suppress(ProcessLookupError):
                os.killpg(self._server.pid, signal.SIGKILL)
            self._server.wait()
            self._server = None
        if is_held(self._lock_path) and (node := holder_of(self._lock_path)[0]):
            with suppress(ProcessLookupError):
                os.kill(node, signal.SIGKILL)

    def migrate(self) -> None:
        command = [sys.executable, "manage.py", "migrate", "--verbosity", "0"]
        subprocess.run(command, cwd=SITE, env=self._environment, timeout=WAIT_SECONDS, check=True)

    def request(self, method: str, path: str) -> Any:
        """Return the content of a successful response; None after an error or without a response."""
        browser = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        request = urllib.request.Request(f"http://{self._address}{path}", method=method)
        try:
            with browser.open(request, timeout=30) as response:
                return json.load(response)
        except OSError, HTTPException, json.JSONDecodeError:
            return None

    def wait_for_page(self, path: str) -> Any:
        return wait_until(f"{self.name} served {path}", lambda: self.request("GET", path))


class Customers:
    """Threads that place orders at random machines, and repeat each order until a machine acknowledges it."""

    def __init__(self, machines: list[Machine]) -> None:
        self.acknowledged: dict[int, str] = {}
        """The product of each acknowledged order, by its number."""
        self._acknowledged_at: list[float] = []
        self._machines = machines
        self._numbers = count(1)
        self._closing = threading.Event()
        self._threads = [threading.Thread(target=self._place_orders, daemon=True) for _ in range(CUSTOMERS)]
        for thread in self._threads:
            thread.start()

    def wait_for_further_orders(self, orders: int) -> None:
        first = len(self.acknowledged)
        for total in range(first + 1, first + orders + 1):
            wait_until("an order was acknowledged", lambda total=total: len(self.acknowledged) >= total)

    def longest_pause_seconds(self, since: float) -> float:
        return max(later - earlier for earlier, later in pairwise(sorted(self._acknowledged_at)) if later >= since)

    def finish(self) -> None:
        """Begin no further order, and wait for those in progress."""
        self._closing.set()
        wait_until("the last orders were acknowledged", lambda: not any(each.is_alive() for each in self._threads))

    def _place_orders(self) -> None:
        while not self._closing.is_set():
            number, product = next(self._numbers), random.choice(PRODUCTS)
            while not random.choice(self._machines).request("PUT", f"/orders/{number}/{product}"):
                time.sleep(0.01)  # a killed machine refuses at once, and a tight loop would slow the others down
            self._acknowledged_at.append(time.monotonic())
            self.acknowledged[number] = product


def wait_until(event: str, condition: Callable[[], Any]) -> Any:
    """Return the first true value of the condition. Ends the demo at the time limit."""
    deadline = time.monotonic() + WAIT_SECONDS
    while not (value := condition()):
        if time.monotonic() > deadline:
            sys.exit(f"{WAIT_SECONDS:.0f} s have passed before {event}")
        time.sleep(0.02)  # polls until the deadline
    return value


def find_leader(members: dict[str, str], secret: str) -> str:
    """Wait until one of these members is the leader, and return its name."""

    def leader() -> str | None:
        with suppress(GeraftError):
            return next((name for name, at in members.items() if client.status(at).role == "leader"), None)
        return None

    with geraft.Client(list(members.values()), secret=secret) as client:
        return wait_until("a leader was elected", leader)


def count_orders(machines: list[Machine], acknowledged: dict[int, str]) -> bool:
    """Compare the database of each machine with the acknowledged orders. Return whether all of them match."""
    lost: set[int] = set()
    sales_match = True
    for machine in machines:
        stored = machine.wait_for_page("/orders/")
        missing = {number for number, product in acknowledged.items() if stored["orders"].get(str(number)) != product}
        lost |= missing
        sales_match &= stored["sold"] == Counter(acknowledged.values())
        found, sold = len(acknowledged) - len(missing), sum(stored["sold"].values())
        print(f"{machine.name} has {found} of the {len(acknowledged)} acknowledged orders, and counts {sold} sales.")
    if not sales_match:
        print("The sales do not match the orders.")
    print(f"acknowledged {len(acknowledged)}, lost {len(lost)}")
    return sales_match and not lost


def run(directory: Path, orders: int) -> bool:
    """Run the demo with its data in the directory. Return whether nothing was lost or counted twice."""
    members, secret = dict(zip(NAMES, free_addresses(3), strict=True)), new_secret()
    listed = ",".join(f"{name}={address}" for name, address in members.items())
    variables = {"GERAFT_MEMBERS": listed, "GERAFT_SECRET": secret, "GERAFT_SECRET_FILE": ""}
    machines = [Machine(name, directory, variables) for name in NAMES]
    with ExitStack() as stack:
        print("Starting three copies of a Django site, each with two workers and a node. There is no database server.")
        for machine in machines:
            stack.callback(machine.kill)
            machine.start()
        for machine in machines:
            machine.wait_for_page("/health/")
        machines[0].migrate()
        print(f"manage.py migrate has created the tables. {CUSTOMERS} customers place orders at all three copies.")
        customers = Customers(machines)
        customers.wait_for_further_orders(orders)

        leader = machines[NAMES.index(find_leader(members, secret))]
        killed_at = time.monotonic()
        leader.kill()
        print(f"Killed all processes of {leader.name}, the leader, after {len(customers.acknowledged)} orders.")
        successor = find_leader({name: at for name, at in members.items() if name != leader.name}, secret)
        customers.wait_for_further_orders(orders)
        print(f"{successor} is the new leader. Orders paused for {customers.longest_pause_seconds(killed_at):.2f} s.")

        leader.start()
        leader.wait_for_page("/health/")
        print(f"Started {leader.name} again, after {len(customers.acknowledged)} orders.")
        customers.wait_for_further_orders(orders)
        customers.finish()
        return count_orders(machines, customers.acknowledged)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--orders", type=int, default=100, help="orders in each of the three phases  [default: 100]")
    orders = parser.parse_args().orders
    if orders < 1:
        parser.error(f"--orders must be at least 1, not {orders}")
    sys.stdout.reconfigure(line_buffering=True)
    for number in (signal.SIGTERM, signal.SIGHUP):  # the servers have their own process groups, so run must end them
        signal.signal(number, signal.default_int_handler)
    directory = Path(tempfile.mkdtemp(prefix="geraft-demo-", dir=directory_on_disk()))
    keeps_files = True
    try:
        keeps_files = not run(directory, orders)
    except KeyboardInterrupt:
        keeps_files = False
        sys.exit("interrupted")
    finally:
        if keeps_files:
            print(f"The data and logs of the machines are in {directory}", file=sys.stderr)
        else:
            shutil.rmtree(directory)
    sys.exit(1 if keeps_files else 0)


if __name__ == "__main__":
    main()

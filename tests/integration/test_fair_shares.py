"""Other clients keep writing beside a client that sends requests without limit, whatever it requests.

tests/transport/test_client_usage.py checks the turns of busy clients, and benchmarks/fair_shares.py measures the rates.
"""

from __future__ import annotations

import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from geraft import Client
from geraft.admin.local_cluster import CERTIFICATES, LocalCluster
from geraft.kv import commands
from geraft.security.authority import CertificateAuthority, write_credentials
from geraft.security.identity import SecurityRole, TlsIdentity
from geraft.testing.cluster import wait_until

pytestmark = pytest.mark.extended

FLOOD = Path(__file__).with_name("programs") / "flood.py"
CALLERS = 4
WRITES = 200


@contextmanager
def calling(client: Client) -> Iterator[Callable[[], int]]:
    """Run some callers that write in a loop, and return the number of successful writes."""
    done = [0] * CALLERS
    ending = threading.Event()

    def call(place: int) -> None:
        while not ending.is_set():
            client.apply(commands.put(f"good/{place}", b"x"))
            done[place] += 1

    threads = [threading.Thread(target=call, args=(place,)) for place in range(CALLERS)]
    for thread in threads:
        thread.start()
    try:
        yield lambda: sum(done)
    finally:
        ending.set()
        for thread in threads:
            thread.join(60)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """One node, and certificates for two clients beside it."""
    place = tmp_path_factory.mktemp("cluster")
    cluster = LocalCluster(1, place, storage="memory", encrypted=True)
    authority = CertificateAuthority.read(str(place / CERTIFICATES))
    for name in ("good", "bad"):
        identity = TlsIdentity(authority.cluster, SecurityRole.WRITE, name)
        write_credentials(str(place / name), *authority.issue(identity), authority.pem)
    with cluster:
        yield cluster


@pytest.mark.parametrize("kind", ["reads", "calls", "connections", "values"])
def test_other_clients_keep_writing_beside_a_flooding_client(cluster: LocalCluster, kind: str) -> None:
    (address,) = cluster.addresses
    with Client(address, 60.0, tls=cluster.directory / "good") as good, calling(good) as done:
        command = [sys.executable, str(FLOOD), address, str(cluster.directory / "bad"), kind]
        bad = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        try:
            assert bad.stdout is not None and bad.stdout.readline() == "floods\n"
            wanted = done() + WRITES
            wait_until(f"{WRITES} further writes", lambda: done() >= wanted, 200)
            assert bad.poll() is None, "the flood has lasted"
        finally:
            bad.kill()
            bad.communicate()

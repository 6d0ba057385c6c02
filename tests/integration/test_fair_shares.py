"""A client that sends requests without limit reduces the rate of other clients by at most half, whatever it
requests."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from geraft import Client
from geraft.admin.local_cluster import CERTIFICATES, LocalCluster
from geraft.errors import OutcomeUnknown
from geraft.kv import commands
from geraft.security.authority import CertificateAuthority, write_credentials
from geraft.security.identity import SecurityRole, TlsIdentity

pytestmark = pytest.mark.extended

FLOOD = Path(__file__).with_name("programs") / "flood.py"
CALLERS = 4
PAUSE_SECONDS, ROUND_SECONDS = 0.1, 0.4
ROUNDS_MIN, ROUNDS_MAX = 4, 50


@contextmanager
def calling(client: Client) -> Iterator[Callable[[], int]]:
    """Run some callers that write in a loop, and return the number of successful writes."""
    done = [0] * CALLERS
    ending = threading.Event()

    def call(place: int) -> None:
        while not ending.is_set():
            try:
                client.apply(commands.put(f"good/{place}", b"x"))
                done[place] += 1
            except OutcomeUnknown:
                pass  # a very busy machine may let a node be silent for long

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
def test_flooding_client_reduces_the_rate_of_others_by_at_most_half(cluster: LocalCluster, kind: str) -> None:
    """Measures both rates alternately, as others use the machine too, until the limit holds or a long time has
    passed."""
    (address,) = cluster.addresses
    with Client(address, 60.0, tls=cluster.directory / "good") as good, calling(good) as done:
        command = [sys.executable, str(FLOOD), address, str(cluster.directory / "bad"), kind]
        bad = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        try:
            assert bad.stdout is not None and bad.stdout.readline() == "floods\n"
            came = {signal.SIGSTOP: 0, signal.SIGCONT: 0}
            for turn in range(1, ROUNDS_MAX + 1):
                for state in came:
                    os.kill(bad.pid, state)
                    time.sleep(PAUSE_SECONDS)  # wait until the present calls have ended, or begun
                    before = done()
                    time.sleep(ROUND_SECONDS)
                    came[state] += done() - before
                if turn >= ROUNDS_MIN and came[signal.SIGCONT] >= came[signal.SIGSTOP] / 2 > ROUNDS_MIN:
                    return
            pytest.fail(f"{came[signal.SIGCONT]} writes came through while {came[signal.SIGSTOP]} do without the flood")
        finally:
            bad.kill()
            bad.communicate()

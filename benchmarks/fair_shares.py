"""The rate of a client's writes beside a client that sends requests without limit.

    python benchmarks/fair_shares.py [--rounds 10] [--only reads]

Both clients call one node, which this program starts. The flooding client is suspended and continued in turns, so that
other load on the machine affects both rates alike. Beside the flood, at least half of the rate should remain.
"""

from __future__ import annotations

import argparse
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

from run_limits import parse_and_supervise

from geraft import Client
from geraft.admin.local_cluster import CERTIFICATES, LocalCluster
from geraft.errors import OutcomeUnknown
from geraft.kv import put
from geraft.security.authority import CertificateAuthority, write_credentials
from geraft.security.identity import SecurityRole, TlsIdentity

FLOOD = Path(__file__).resolve().parents[1] / "tests" / "integration" / "programs" / "flood.py"
KINDS = ("reads", "calls", "connections", "values")
CALLERS = 4
SETTLE_SECONDS = 0.1
"""Time after a signal in which the calls of the flood end, or begin."""
ROUND_SECONDS = 0.4


def write_on(client: Client, counts: list[int], caller: int, ending: threading.Event) -> None:
    while not ending.is_set():
        with suppress(OutcomeUnknown):
            client.apply(put(f"good/{caller}", b"x"))
            counts[caller] += 1


def measure_rates(flood: subprocess.Popen[bytes], counts: list[int], rounds: int) -> list[float]:
    """Return the writes per second without the flood, and with it."""
    writes = {signal.SIGSTOP: 0, signal.SIGCONT: 0}
    for _ in range(rounds):
        for state in writes:
            flood.send_signal(state)
            time.sleep(SETTLE_SECONDS)
            before = sum(counts)
            time.sleep(ROUND_SECONDS)
            writes[state] += sum(counts) - before
    return [count / rounds / ROUND_SECONDS for count in writes.values()]


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    arguments.add_argument("--rounds", type=int, default=10)
    arguments.add_argument("--only", nargs="+", choices=KINDS, default=KINDS)
    given = parse_and_supervise(arguments)
    cluster = LocalCluster(1, given.folder, storage="memory", encrypted=True)
    authority = CertificateAuthority.read(str(given.folder / CERTIFICATES))
    for name in ("good", "bad"):
        identity = TlsIdentity(authority.cluster, SecurityRole.WRITE, name)
        write_credentials(str(given.folder / name), *authority.issue(identity), authority.pem)
    counts, ending = [0] * CALLERS, threading.Event()
    with cluster, Client(cluster.addresses, 60.0, tls=given.folder / "good") as client:
        callers = [
            threading.Thread(target=write_on, args=(client, counts, caller, ending), daemon=True)
            for caller in range(CALLERS)
        ]
        for caller in callers:
            caller.start()
        for kind in given.only:
            command = [sys.executable, FLOOD, *cluster.addresses, given.folder / "bad", kind]
            with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as flood:
                assert flood.stdout is not None and flood.stdout.readline() == b"floods\n"
                alone, beside = measure_rates(flood, counts, given.rounds)
                flood.kill()
            print(f"{kind}: {alone:.0f} writes/s without the flood, {beside:.0f} beside it")
        ending.set()
        for caller in callers:
            caller.join()


if __name__ == "__main__":
    main()

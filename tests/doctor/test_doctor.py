"""Findings of the doctor: each fault is added alone to the reports of a healthy machine and cluster."""

from __future__ import annotations

import json
import re
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from geraft.cli import main
from geraft.config import Setting
from geraft.doctor import addresses, application, cluster, disk, machine
from geraft.doctor.addresses import ResolvedAddress
from geraft.doctor.cluster import MemberReport
from geraft.doctor.findings import Finding, with_unit

DISK = disk.DiskReport(Path("/var/lib/n1"), "ext4", 0.0003, 0.002, int(80e9), int(250e9), 10**7, 0o700)
MACHINE = machine.MachineReport(1024, 0.0, True, "")
MEMBERS = {"n1": "a:7001", "n2": "b:7001", "n3": "c:7001"}


def resolved(**changes: Any) -> dict[str, ResolvedAddress]:
    found = {id: ResolvedAddress(7001, frozenset({f"10.0.0.{number}"}), "", 0.001) for number, id in enumerate(MEMBERS)}
    return {id: one._replace(**changes.get(id, {})) for id, one in found.items()}


def status(id: str, **changes: Any) -> dict[str, Any]:
    others = [other for other in MEMBERS if other != id]
    return {
        "id": id,
        "address": MEMBERS[id],
        "cluster_id": "c",
        "role": "leader" if id == "n1" else "follower",
        "commit_index": 50_000,
        "last_applied": 50_000,
        "last_log_index": 50_000,
        "log_base_index": 0,
        "fetching_from": "",
        "apply_error": "",
        "state_error": "",
        "snapshot_error": "",
        "feeds": [{"name": "search", "node_id": "n2", "store_id": "s2", "index": 49_000, "lag_entries": 1000}],
        "hub_stalls": 0,
        "hub_stalled_seconds": 0.0,
        "release": "0.2.0",
        "feature_level": 2,
        "feature_level_supported": 2,
        "feature_level_allowed": 2,
        "receivers": [],
        "explanation": "leads, all members are up to date",
        "peers": [peer(other) for other in others] if id == "n1" else [],
        **changes,
    }


def peer(id: str, **changes: Any) -> dict[str, Any]:
    usual = {"voter": True, "connected": True, "refusal": "", "heard_seconds_ago": 0.0}
    return {"id": id, "address": MEMBERS.get(id, "d:7001"), **usual, **changes}


def members(**changes: dict[str, Any]) -> list[MemberReport]:
    """Reports of healthy members. By id: different fields of their status, and settings."""
    return [
        MemberReport(
            status(id, **{name: value for name, value in changes.get(id, {}).items() if name not in SETTINGS}),
            [
                Setting(name, changes.get(id, {}).get(name, value), tunable=True, cluster=True)
                for name, value in SETTINGS.items()
            ],
            0.002,
        )
        for id in MEMBERS
    ]


SETTINGS = {"election_timeout_seconds": 1.0, "clock_drift_max": 0.1}
SILENT = [
    MemberReport({"id": id, "address": address, "error": f"{address}: refused"}) for id, address in MEMBERS.items()
]


def test_healthy_reports_have_no_findings() -> None:
    findings = [
        *disk.check(DISK),
        *disk.check(DISK._replace(mode=None, files_free=None)),
        *machine.check(MACHINE),
        *addresses.check(MEMBERS, resolved()),
        *addresses.check(
            MEMBERS, {id: ResolvedAddress(port, frozenset({"127.0.0.1"}), "", 0.0) for port, id in enumerate(MEMBERS)}
        ),
        *cluster.check(members()),
        *application.check(application.ImportReport("shop")),
    ]
    assert findings == []


YEAR_SECONDS = 365.25 * 86400
FAULTS: dict[str, tuple[Callable[[], Any], str]] = {
    "a leader whose clock is behind": (
        lambda: cluster.check(members(n1={"clock_ahead_seconds": -90.0})),
        "n1: the clock of n1 is 90 seconds behind those of a majority",
    ),
    "a follower whose clock is ahead": (
        lambda: cluster.check(members(n1={"peers": [peer("n2", clock_ahead_seconds=3 * YEAR_SECONDS), peer("n3")]})),
        "n2: the clock of n2 is 3 years ahead of those",
    ),
    "date and time that are ahead": (
        lambda: cluster.check(members(n1={"date_ahead_seconds": 3 * YEAR_SECONDS})),
        "cluster: date and time of the cluster are 3 years ahead",
    ),
    "a disk in memory": (lambda: disk.check(DISK._replace(filesystem="tmpfs")), "disk: .* is in memory"),
    "a network file system": (lambda: disk.check(DISK._replace(filesystem="nfs4")), "disk: .* network file system"),
    "syncs that do nothing": (lambda: disk.check(DISK._replace(sync_seconds=8e-7)), "disk: .* 800 ns, which no disk"),
    "a slow disk": (lambda: disk.check(DISK._replace(sync_seconds=0.08)), "disk: a sync in .* takes 80 ms"),
    "a full disk": (lambda: disk.check(DISK._replace(free_bytes=10**8)), "disk: only 100 MB of 250 GB"),
    "no more files": (lambda: disk.check(DISK._replace(files_free=3)), "disk: .* room for 3 more files"),
    "an open directory": (lambda: disk.check(DISK._replace(mode=0o757)), "disk: every user"),
    "few descriptors": (lambda: machine.check(MACHINE._replace(descriptors_max=256)), "machine: .* 256 files"),
    "eatmydata": (lambda: machine.check(MACHINE._replace(preloaded="libeatmydata.so")), "machine: libeatmydata"),
    "a clock that jumps": (lambda: machine.check(MACHINE._replace(clock_step_seconds=-3)), "clock: .* set by 3 s"),
    "a clock that nobody keeps": (
        lambda: machine.check(MACHINE._replace(clock_is_synchronised=False)),
        "clock: no time service",
    ),
    "an unknown name": (
        lambda: addresses.check(MEMBERS, resolved(n2={"error": "Name or service not known", "ips": frozenset()})),
        "n2: the name in b:7001 can't be resolved",
    ),
    "a slow name server": (
        lambda: addresses.check(MEMBERS, resolved(n3={"seconds": 5.0})),
        "n3: resolving .* took 5 s",
    ),
    "a name that means each machine itself": (
        lambda: addresses.check(MEMBERS, resolved(n1={"ips": frozenset({"127.0.1.1"})})),
        "n1: a:7001 resolves to 127.0.1.1",
    ),
    "one address for two": (
        lambda: addresses.check(MEMBERS, resolved(n3={"ips": frozenset({"10.0.0.0"})})),
        "n1: n1 and n3 have the same address",
    ),
    "two members on one machine": (
        lambda: addresses.check(MEMBERS, resolved(n3={"ips": frozenset({"10.0.0.1"}), "port": 7002})),
        "n2: n2 and n3 run on one machine",
    ),
    "nobody answers": (lambda: cluster.check(SILENT), r"cluster: no member answers \(a:7001: refused; "),
    "a member is down": (lambda: cluster.check([*members()[:2], SILENT[2]]), "n3: .* answer at c:7001: refused"),
    "a member that is refused": (
        lambda: cluster.check(members(n1={"peers": [peer("n2"), peer("n3", refusal="another store")]})),
        "n3: it gets no entries from the leader: another store",
    ),
    "a cluster of its own": (lambda: cluster.check(members(n3={"cluster_id": "x"})), "n3: it belongs to another"),
    "a member without its vote": (
        lambda: cluster.check(members(n3={"vote_error": "lost data", "membership": "learner"})),
        "n3: it lacks its vote: lost data",
    ),
    "no leader": (
        lambda: cluster.check(members(n1={"role": "candidate", "explanation": "1 of 3 voters answers"})),
        "cluster: there is no leader.* 1 of 3 voters answers",
    ),
    "an even number of voters": (
        lambda: cluster.check(members(n1={"peers": [peer("n2"), peer("n3"), peer("n4")]})),
        "cluster: it has 4 voters",
    ),
    "a firewall between two": (
        lambda: cluster.check(members(n1={"peers": [peer("n2"), peer("n3", connected=False)]})),
        "n3: it answers this command, but the leader n1 can't connect to it at c:7001",
    ),
    "a firewall between two followers": (
        lambda: cluster.check([*members()[:2], members()[2]._replace(unreached={"n2": "timed out"})]),
        "n3: it can't reach n2, which answers this command: timed out",
    ),
    "a state that is another one": (
        lambda: cluster.check(members(n2={"state_error": "...", "apply_error": "..."})),
        "n2: its state differs from that of the others",
    ),
    "a firewall before a member": (
        lambda: addresses.check(MEMBERS, resolved(n2={"connect_error": "timed out"})),
        "n2: b:7001 does not answer.*timed out",
    ),
    "names that are mixed up": (
        lambda: addresses.check(MEMBERS, resolved(n2={"names": frozenset({"c"})})),
        "n2: b resolves to 10.0.0.1, whose name is c, the machine of n3",
    ),
    "gevent that comes too late": (
        lambda: application.check(application.ImportReport("shop", late_patches=("Monkey-patching ssl after ssl",))),
        "shop: gevent patches too late",
    ),
    "threads that a fork leaves behind": (
        lambda: application.check(application.ImportReport("shop", threads=("poll prices",))),
        "shop: it starts threads during its import .poll prices.",
    ),
    "a gRPC that nodes can't have": (
        lambda: application.check(application.ImportReport("shop", activates_grpc=True)),
        "shop: it switches gRPC to its gevent mode",
    ),
    "a program that can't be imported": (
        lambda: application.check(application.ImportReport("shop", "KeyError: 'DATABASE'")),
        "shop: it can't be imported: KeyError",
    ),
    "an app that is stuck": (lambda: cluster.check(members(n2={"apply_error": "no disk"})), "n2: its app .* no disk"),
    "a member that lags": (
        lambda: cluster.check(members(n2={"last_applied": 100})),
        "n2: it still has to apply 49,900 committed entries",
    ),
    "a process that stands still": (
        lambda: cluster.check(members(n2={"hub_stalls": 7, "hub_stalled_seconds": 9.1})),
        "n2: its process was blocked 7 times, for 9 s",
    ),
    "a receiver that is too slow": (
        lambda: cluster.check(members(n2={"receivers": [{"name": "site.tell", "dropped": 4, "failed": 0}]})),
        "n2: the signal receiver site.tell has missed 4",
    ),
    "an upgrade that came to no end": (
        lambda: cluster.check(members(n2={"release": "0.1.0"})),
        "cluster: its members run different releases of geraft: n2: 0.1.0; n1, n3: 0.2.0",
    ),
    "a feature level that is held back": (
        lambda: cluster.check(
            members(**{id: {"feature_level": 1, "feature_level_allowed": 2 - (id == "n2")} for id in MEMBERS})
        ),
        "cluster: it has feature level 1; level 2 waits for n2, whose feature_level_max is 1",
    ),
    "no snapshots": (lambda: cluster.check(members(n2={"snapshot_error": "full"})), "n2: it can't create .*: full"),
    "a log that only grows": (lambda: cluster.check(members(n2={"last_log_index": 9_000_000})), "n2: its log holds"),
    "a feed that nobody reads": (
        lambda: cluster.check(members(n1={"feeds": [{"name": "old", "node_id": "n2", "lag_entries": 2_000_000}]})),
        "feeds: the consumer of old of n2 is 2,000,000 entries behind",
    ),
    "unequal settings": (
        lambda: cluster.check(members(n2={"clock_drift_max": 0.2})),
        "settings: members differ in clock_drift_max",
    ),
    "a slow network": (
        lambda: cluster.check([*members()[:2], members()[2]._replace(answer_seconds=0.3)]),
        "settings: n3 takes 300 ms to answer",
    ),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_each_fault_gives_one_finding(fault: str) -> None:
    judge, reported = FAULTS[fault]
    (finding,) = judge()
    assert re.match(reported, f"{finding.about}: {finding.message}"), finding
    assert finding.advice


def test_probe_of_a_missing_directory_uses_its_parent(tmp_path: Path) -> None:
    seen = disk.probe(tmp_path / "data" / "n1")
    assert seen.mode is None and 0 < seen.sync_seconds <= seen.slowest_seconds and seen.free_bytes > 0
    assert list(tmp_path.iterdir()) == []
    assert disk.probe(tmp_path).mode == tmp_path.stat().st_mode & 0o777
    (tmp_path / "file").touch()
    with pytest.raises(NotADirectoryError):
        disk.probe(tmp_path / "file")


def test_probe_resolves_names(monkeypatch: pytest.MonkeyPatch) -> None:
    found = addresses.probe({"n1": "127.0.0.1:7001", "n2": "[::1]:7002"})
    assert (found["n1"].ips, found["n2"].ips) == ({"127.0.0.1"}, {"::1"})

    def fail(*_: object, **__: object) -> None:
        raise socket.gaierror(-2, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", fail)
    assert addresses.probe({"n1": "nowhere:7001"})["n1"].error == "Name or service not known"


def test_clock_steps_are_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    clocks = machine.ClockStepDetector()
    assert abs(machine.probe(clocks).clock_step_seconds) < machine.CLOCK_STEP_SECONDS
    now = machine.time.time()
    monkeypatch.setattr(machine.time, "time", lambda: now + 3600)
    assert machine.probe(clocks).clock_step_seconds > 3500


@pytest.mark.parametrize(
    ("count", "reported"), [(0.0032, "3.2 ms"), (1.2e11, "120 GB"), (2.5e-7, "250 ns"), (0, "0 s"), (5, "5 s")]
)
def test_values_are_formatted_with_unit_prefixes(count: float, reported: str) -> None:
    assert with_unit(count, reported[-1]) == reported


@pytest.mark.slow
def test_probe_imports_a_program(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "sound.py").write_text(
        "from gevent import monkey; monkey.patch_all()\nimport ssl, geraft\nprint('hello')\n"
    )
    assert application.probe("sound") == application.ImportReport("sound")
    (tmp_path / "late.py").write_text(
        "from ssl import SSLContext\nclass Own(SSLContext): pass\nfrom gevent import monkey; monkey.patch_all()\n"
    )
    (finding,) = application.check(application.probe("late"))
    assert "gevent patches too late: 'late (" in finding.message
    (tmp_path / "busy.py").write_text(
        "import threading, time\n"
        "threading.Thread(target=time.sleep, args=(60,), name='poll prices', daemon=True).start()\n"
    )
    assert application.probe("busy").threads == ("poll prices",)
    (tmp_path / "wrong.py").write_text("import nothing_of_that_name\n")
    assert "nothing_of_that_name" in application.probe("wrong").error


def test_probe_distinguishes_a_blocked_port_from_a_stopped_node(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"127.0.0.1:{server.getsockname()[1]}"
        assert addresses.probe({"n1": address})["n1"].connect_error == ""
    assert addresses.probe({"n1": address})["n1"].connect_error == "", "a stopped node is no finding"

    def time_out(*_: object) -> None:
        raise TimeoutError("timed out")

    monkeypatch.setattr(socket, "create_connection", time_out)
    assert addresses.probe({"n1": address})["n1"].connect_error == "timed out"


@pytest.mark.parametrize(
    ("version", "has_it"),
    [
        ((3, 40, 1), True),
        ((3, 44, 5), True),
        ((3, 44, 6), False),
        ((3, 45, 0), True),
        ((3, 50, 6), True),
        ((3, 50, 7), False),
        ((3, 51, 2), True),
        ((3, 51, 3), False),
        ((3, 52, 0), False),
    ],
)
def test_sqlite_versions_with_the_wal_reset_bug_are_found(version: tuple[int, ...], has_it: bool) -> None:
    found = list(machine.check_sqlite(version))
    assert [finding.about for finding in found] == ["disk"] * has_it
    assert all("WAL-reset bug" in finding.message and not finding.serious for finding in found)


def test_json_has_stable_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    finding = Finding("disk", "it is full", "delete files", serious=False)
    monkeypatch.setattr("geraft.cli.doctor._collect_findings", lambda *args, **options: iter([finding]))
    printed = CliRunner().invoke(main, ["doctor", "--json"]).stdout
    assert json.loads(printed) == {
        "findings": [{"about": "disk", "sentence": "it is full", "advice": "delete files", "serious": False}]
    }


def test_own_name_on_loopback_is_no_finding_if_the_node_listens_elsewhere_or_is_reached() -> None:
    found = resolved(n1={"ips": frozenset({"127.0.1.1"})})
    assert not list(addresses.check(MEMBERS, found, "0.0.0.0:7001"))
    assert not list(addresses.check(MEMBERS, found, reached={"n1"}))
    (finding,) = addresses.check(MEMBERS, found, "a:7001", reached={"n2"})
    assert finding.advice == "give the name its real address in /etc/hosts, or set listen to 0.0.0.0:7001"

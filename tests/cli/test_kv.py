"""geraft kv against three nodes: output and exit codes."""

from __future__ import annotations

import json
import os
import pty
import subprocess
from collections.abc import Callable

import pytest
from cli_processes import Command, assert_one_line, environment, geraft_command, run_here

from geraft.admin.local_cluster import LocalCluster
from geraft.client import Client
from geraft.kv import put

pytestmark = pytest.mark.slow

Kv = Callable[..., "subprocess.CompletedProcess[str]"]


def kv_by(geraft: Command, cluster: LocalCluster) -> Kv:
    def run(*arguments: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        return geraft("kv", *arguments, "--seeds", ",".join(cluster.addresses), "--timeout", "20", stdin=stdin)

    return run


@pytest.fixture
def kv(cluster: LocalCluster) -> Kv:
    """Runs `geraft kv` with the arguments against the cluster, in this process."""
    return kv_by(run_here, cluster)


def test_kv_put_get_and_delete(kv: Kv) -> None:
    assert kv("put", "color", "green").stdout == "added\n"
    assert kv("put", "color", "red").stdout == "replaced\n"
    assert kv("get", "color").stdout == "red"
    assert kv("get", "color", "--consistency", "lease").stdout == "red"
    assert kv("delete", "color").stdout == "deleted\n"
    for gone in (kv("get", "color"), kv("delete", "color")):
        assert gone.returncode == 1
        assert gone.stdout == ""
        assert_one_line(gone.stderr)


def test_kv_put_reads_stdin_and_non_ascii_values(geraft: Command, cluster: LocalCluster) -> None:
    kv = kv_by(geraft, cluster)  # a process of its own has real stdin and stdout
    kv("put", "letter", "-", stdin="two\nlines\n")
    assert kv("get", "letter").stdout == "two\nlines\n"
    kv("put", "größe", "1 µm")
    assert kv("get", "größe").stdout == "1 µm"


def test_kv_get_escapes_control_characters_on_a_terminal(geraft: Command, cluster: LocalCluster) -> None:
    """Line breaks and tabs are printed as they are."""
    kv = kv_by(geraft, cluster)
    value = "one\ttwo\n\x1b[2Jthree\u202e\r"
    kv("put", "letter", "-", stdin=value)
    assert kv("get", "letter").stdout.encode() == value.replace("\r", "\n").encode()  # as text mode reads it
    screen, terminal = pty.openpty()
    try:
        seeds = ",".join(cluster.addresses)
        command = [*geraft_command("kv", "get", "letter", "--seeds", seeds, "--timeout", "20")]
        assert subprocess.run(command, stdout=terminal, env=environment(), timeout=60).returncode == 0
        shown = os.read(screen, 1000).decode()
    finally:
        os.close(screen)
        os.close(terminal)
    assert shown == "one\ttwo\r\n\\x1b[2Jthree\\u202e\\r\r\n"


def test_kv_compare_and_set(kv: Kv) -> None:
    assert kv("cas", "lock", "me").stdout == "set\n"
    second = kv("cas", "lock", "you")
    assert second.returncode == 1
    assert_one_line(second.stderr)
    assert kv("cas", "lock", "you", "--expect", "somebody").returncode == 1
    assert kv("cas", "lock", "you", "--expect", "me").stdout == "set\n"
    assert kv("get", "lock").stdout == "you"


def test_kv_list_prints_keys_in_order(kv: Kv) -> None:
    for name in ("b", "a", "c"):
        kv("put", f"list/{name}", name.upper())
    assert kv("list", "list/").stdout == "list/a\tA\nlist/b\tB\nlist/c\tC\n"
    assert kv("list", "list/", "--limit", "2").stdout == "list/a\tA\nlist/b\tB\n"
    assert kv("list", "list/", "--after", "list/a", "--limit", "1").stdout == "list/b\tB\n"
    assert kv("list", "nothing/").stdout == ""


def test_kv_list_prints_one_line_per_key(kv: Kv, cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    kv("put", "odd/a\x1b[31m\nred", "1\t2\n")
    with Client(cluster.addresses, 20) as client:
        client.apply(put("odd/b", b"\xff"))
    assert kv("list", "odd/").stdout == "odd/a\\x1b[31m\\nred\t1\\t2\\n\nodd/b\t\\xff\n"
    monkeypatch.setenv("GERAFT_SEEDS", cluster.members["n2"])
    done = run_here("kv", "list", "odd/", "--json", "--timeout", "20")
    assert [json.loads(line) for line in done.stdout.splitlines()] == [
        {"key": "odd/a\x1b[31m\nred", "value": "1\t2\n"},
        {"key": "odd/b", "value_base64": "/w=="},
    ]

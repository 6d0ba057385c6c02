"""Errors are one line on stderr without a traceback. The exit code is 2 for wrong arguments and 1 for other errors."""

from __future__ import annotations

import os

import pytest
from cli_processes import Command, assert_one_line, run_here

from geraft.cli import run_for
from geraft.testing.ports import free_addresses


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["no-such-verb"], "no-such-verb"),
        (["members"], "it is called 'cluster-info' here"),
        (["kv", "set", "key", "value"], "it is called 'put' here"),
        (
            ["serve", "--id", "n1", "--storage", "memory", "--listen", "127.0.0.1:0"],
            "create a cluster with --bootstrap",
        ),
        (["serve", "--storage", "memory"], "--id"),
        (["serve", "--id", "n1"], "--data-dir"),
        (["serve", "--id", "n1", "--storage", "tape"], "tape"),
        (["serve", "--id", "n1", "--storage", "memory", "--bootstrap", "n2=127.0.0.1:7001"], "n1=HOST:PORT"),
        (["serve", "--id", "n1", "--storage", "memory", "--bootstrap", "n1"], "id=host:port"),
        (["serve", "--id", "n1", "--storage", "memory", "--bootstrap", "n1=nowhere"], "host:port"),
        (["serve", "--id", "n1", "--storage", "memory", "--listen", "127.0.0.1:99999"], "65535"),
        (["serve", "--id", "n1", "--storage", "memory", "--dial", "127.0.0.1:7001"], "host:port=host:port"),
        (["serve", "--id", "n1", "--storage", "memory", "--dial", "127.0.0.1:7001=n1"], "host:port"),
        (["kv", "get", "--seeds", "127.0.0.1", "key"], "host:port"),
        (["kv", "put", "key"], "VALUE"),
        (["kv", "list", "--timeout", "0"], "0"),
        (["kv", "put", "\udcff", "value"], "valid UTF-8, not '\\udcff'"),
        (["kv", "list", "\udcff"], "valid UTF-8"),
        (["serve", "--id", "n1", "--storage", "memory", "--cluster-name", "\udcff"], "valid UTF-8"),
        (["config", "set", "trailing_entries=write"], "not of the form NAME=VALUE"),
        (["config", "set", "trailing_entries=10.000"], "10 or 10000"),
        (["demo", "--writes", "0"], "0"),
        (["bench", "write", "--callers", "many"], "many"),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else None,
)
def test_usage_errors_are_one_line_with_exit_code_2(arguments: list[str], said: str) -> None:
    done = run_here(*arguments)
    assert done.returncode == 2
    assert done.stdout == ""
    assert_one_line(done.stderr)
    assert said in done.stderr
    assert "--help" in done.stderr


@pytest.mark.parametrize("verb", [["kv", "get", "key"], ["kv", "put", "key", "value"], ["status"]], ids=" ".join)
@pytest.mark.slow
def test_unreachable_seeds_are_a_one_line_error(geraft: Command, verb: list[str]) -> None:
    (nobody,) = free_addresses(1)
    done = geraft(*verb, "--seeds", nobody, "--timeout", "0.5")
    assert done.returncode == 1
    assert_one_line(done.stderr)
    assert "Does a node run there? --seeds names others" in done.stderr


def test_serve_reports_an_unusable_data_directory(geraft: Command) -> None:
    (address,) = free_addresses(1)
    done = geraft("serve", "--id", "n1", "--bootstrap", f"n1={address}", "--data-dir", "/proc/no-such-place")
    assert done.returncode == 1
    assert done.stdout == ""
    assert_one_line(done.stderr)
    assert "/proc/no-such-place" in done.stderr


def test_no_arguments_print_the_help(geraft: Command) -> None:
    done = geraft()
    assert done.returncode == 2
    assert "demo" in done.stdout


def test_run_for_sets_default_seeds_for_one_command(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.delenv("GERAFT_SEEDS", raising=False)
    (nobody,) = free_addresses(1)
    with pytest.raises(SystemExit):
        run_for([nobody], ["status"], prog_name="site geraft")
    assert nobody in capsys.readouterr().out
    assert "GERAFT_SEEDS" not in os.environ

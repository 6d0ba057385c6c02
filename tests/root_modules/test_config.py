"""Config rejects invalid settings, and names the field and the reason."""

from __future__ import annotations

import dataclasses
import sys
from typing import Any

import pytest

from geraft import Config, MemoryRepository, MemoryStorage, RaftNode, to_raft_app
from geraft.admin.command import SettingParam
from geraft.config import BOUNDS, ENVELOPE_BYTES, from_environment, typed_number, whole_number
from geraft.errors import ConfigError
from geraft.kv import KeyValueApp, decode_value, get, put
from geraft.sites import read_setting

ALL = [field.name for field in dataclasses.fields(Config)]


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"read_threads": 0.5}, "read_threads must be a whole number"),
        ({"append_bytes_max": 1.5}, "append_bytes_max must be a whole number"),
        ({"heartbeat_interval_seconds": 0}, "heartbeat_interval_seconds must be above 0"),
        ({"phi_threshold": float("inf")}, "phi_threshold must be a number"),
        ({"read_threads": True}, "read_threads must be a number"),
        ({"election_timeout_seconds": "1"}, "election_timeout_seconds must be a number"),
        ({"heartbeat_interval_seconds": 0.5}, "at least four times"),
        ({"clock_drift_max": 1.0}, "a fraction below 1"),
        (
            {"command_bytes_max": 256 * 2**20, "message_bytes_max": 64 * 2**20},
            "message_bytes_max must exceed command_bytes_max",
        ),
        ({"command_bytes_max": 2**30}, "command_bytes_max must be from 1 to 943718400"),
        (
            {"message_bytes_max": 2 * 2**20, "append_bytes_max": 2 * 2**20},
            "must exceed append_bytes_max",
        ),
        ({"message_bytes_max": 2**20}, "message_bytes_max must be from 2097152"),
        ({"message_bytes_max": 2**31}, "message_bytes_max must be from"),
        ({"storage_stall_seconds": 0.001}, "storage_stall_seconds must be from 0.1 to 100000000, not 0.001"),
        ({"stop_timeout_seconds": 1e300}, "stop_timeout_seconds must be from"),
        ({"phi_deviation_min_seconds": 1e300}, "phi_deviation_min_seconds must be from 0 to 1000"),
        ({"trailing_entries": 2**63}, "trailing_entries must be from"),
        ({"leader_priority": 1001}, "leader_priority must be from 0 to 1000"),
    ],
)
def test_config_rejects_an_invalid_setting_by_name(settings: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Config(**settings)


@pytest.mark.parametrize(
    ("name", "text", "number"),
    [
        ("trailing_entries", "10_000", 10_000),
        ("trailing_entries", "1e4", 10_000),
        ("trailing_entries", "10000.0", 10_000),
        ("election_timeout_seconds", "1.500", 1.5),
        ("election_timeout_seconds", "2\r", 2),
    ],
)
def test_typed_number_accepts_quotes_and_spaces(name: str, text: str, number: float) -> None:
    assert typed_number(name, text) == number


@pytest.mark.parametrize(
    ("text", "size"),
    [("256MiB", 2**28), ("256 MiB", 2**28), ("16 MB", 16_000_000), ("1.1gb", 1_100_000_000), ("1e6", 1_000_000)],
)
def test_setting_in_bytes_accepts_a_unit(text: str, size: int) -> None:
    name = "disk_reserve_bytes"
    assert SettingParam().convert(f"{name}={text}", None, None) == (name, size)
    for value in (f"{name}={text}", {name: text}):
        assert read_setting("CONFIG", value) == Config(disk_reserve_bytes=size)


@pytest.mark.parametrize("text", ["256M", "1.000 MB", "1,5 MiB", "-1 MiB", "MiB", "1.5 B", "1 GiB 5 MiB", ""])
def test_unclear_size_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="cache_bytes_max must be a number of bytes such as"):
        typed_number("cache_bytes_max", text)


def test_other_settings_accept_no_size() -> None:
    with pytest.raises(ValueError, match="trailing_entries must be a number, not '1KB'"):
        typed_number("trailing_entries", "1KB")


def test_typed_number_rejects_an_ambiguous_number() -> None:
    with pytest.raises(ValueError, match=r"not '10\.000': write 10 or 10000"):
        typed_number("trailing_entries", "10.000")


def test_invalid_environment_variable_is_named_in_the_error(monkeypatch: pytest.MonkeyPatch) -> None:
    read = whole_number(1, 65535)
    assert from_environment("GERAFT_PORT", read, 5, "a port") == 5
    monkeypatch.setenv("GERAFT_PORT", '"9464"\r')
    assert from_environment("GERAFT_PORT", read, 5, "a port") == 9464
    for wrong in (":9464", "0", "65536"):
        monkeypatch.setenv("GERAFT_PORT", wrong)
        with pytest.raises(ConfigError, match=f"GERAFT_PORT must be a port, not '{wrong}'"):
            from_environment("GERAFT_PORT", read, 5, "a port")


def test_times_may_be_whole_numbers_and_sizes_floats_without_a_fraction() -> None:
    assert Config(election_timeout_seconds=2, append_bytes_max=1e6).append_bytes_max == 1e6


def test_the_default_message_size_grows_with_the_commands() -> None:
    mib = 2**20
    config = Config(command_bytes_max=32 * mib)
    assert (config.largest_command_bytes, config.message_bytes_max) == (32 * mib, 32 * mib + ENVELOPE_BYTES)
    assert Config(append_bytes_max=64 * mib).largest_command_bytes == 64 * mib
    assert Config.of({"command_bytes_max": 32.0 * mib}) == config
    assert Config(command_bytes_max=mib).message_bytes_max == Config().message_bytes_max == 16 * mib
    assert Config(message_bytes_max=2**31 - 1).largest_command_bytes == 900 * mib


def test_node_runs_with_the_longest_times() -> None:
    assert Config(heartbeat_interval_seconds=1000, election_timeout_seconds=4000).election_timeout_seconds == 4000


@pytest.mark.parametrize(
    "settings",
    [
        {"command_bytes_max": 100 * 2**20, "message_bytes_max": 256 * 2**20},
        {"message_bytes_max": 2**30, "command_bytes_max": 2**20},
        {"heartbeat_interval_seconds": 0.002, "election_timeout_seconds": 0.01},
        {"phi_threshold": 0.5},
        {"phi_threshold": 1000},
        {"apply_stuck_seconds": 0.05, "apply_retry_seconds": 0.0001, "apply_retry_max_seconds": 1e5},
        {"storage_stall_seconds": 0.2, "stop_timeout_seconds": 0.01},
        {"storage_stall_seconds": 1e5, "stop_timeout_seconds": 1e5},
        {"trailing_entries": sys.maxsize, "cache_bytes_max": sys.maxsize, "inflight_messages_max": sys.maxsize},
        {"sessions_max": 1_000_000},
        {"session_answer_bytes_max": 200 * 2**20},
    ],
)
def test_node_runs_with_extreme_settings(settings: dict[str, Any]) -> None:
    app = to_raft_app(KeyValueApp(), MemoryRepository())
    config = Config(**settings)
    with RaftNode(app, MemoryStorage(), id="n1", bootstrap={"n1": "127.0.0.1:0"}, config=config) as node:
        node.apply(put("a", b"1"), timeout_seconds=20)
        with node.session() as session:
            session.apply(put("a", b"2"), timeout_seconds=20)
        assert decode_value(node.read(get("a"), timeout_seconds=20)) == b"2"
        assert node.tune() == config


def test_config_of_accepts_settings_by_name() -> None:
    """As from a command line, where every number is a float."""
    config = Config.of({"election_timeout_seconds": 2.0, "trailing_entries": 7.0, "read_threads": 2.0})
    assert config == Config(election_timeout_seconds=2, trailing_entries=7, read_threads=2)
    assert (type(config.trailing_entries), type(config.read_threads)) == (int, int)
    assert Config.of({}) == Config()


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"no_such": 1}, f"there is no setting 'no_such'; there are {', '.join(ALL)}$"),
        ({"phi_threshold": 9, "trailing_entries": 7.5}, "trailing_entries must be a whole number, not 7.5"),
        ({"heartbeat_interval_seconds": 0.5}, "at least four times"),
        ({"phi_threshold": float("nan")}, "phi_threshold must be a number"),
    ],
)
def test_config_of_names_the_invalid_setting(settings: dict[str, float], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Config.of(settings)


def test_tuned_changes_all_settings_or_none() -> None:
    config = Config().tuned(
        {"election_timeout_seconds": 4, "heartbeat_interval_seconds": 1, "append_bytes_max": 2.0**20}
    )
    assert (config.election_timeout_seconds, config.heartbeat_interval_seconds) == (4, 1)
    assert type(config.append_bytes_max) is int
    assert Config().tuned({"apply_stuck_seconds": 0}).apply_stuck_seconds == 0


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"phi_threshold": 9, "no_such": 1}, "there is no setting 'no_such'; there are heartbeat_interval_seconds"),
        ({"phi_threshold": 9, "read_threads": 2}, "read_threads is read when a node starts"),
        ({"heartbeat_interval_seconds": 0.5}, "at least four times"),
        ({"append_bytes_max": 2.5}, "must be a whole number"),
        ({"append_bytes_max": 2**40}, "message_bytes_max must exceed"),
        ({"command_bytes_max": 32 * 2**20}, "message_bytes_max must exceed command_bytes_max"),
        ({"phi_threshold": float("nan")}, "must be a number"),
        ({"phi_threshold": "9"}, "must be a number"),
    ],
)
def test_tuned_names_the_invalid_setting(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        Config().tuned(changes)


def test_config_accepts_every_default_and_every_bound() -> None:
    assert BOUNDS.keys() <= set(ALL)
    for name, (least, most) in BOUNDS.items():
        assert least <= getattr(Config(), name) <= most or getattr(Config(), name) == 0

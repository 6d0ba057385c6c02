"""A subclass of Structures may replace no command, and gets a warning for the name of another internal method."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

import geraft
from geraft.errors import ConfigError
from geraft.structures import Structures
from geraft.testing.memory import MemoryCluster


def redeem(self: Any, coupon: str) -> None:
    self.set("coupons").add(coupon)


def clashes(caplog: pytest.LogCaptureFixture) -> list[tuple[str, str]]:
    return re.findall(r"(\S+) uses the name of the internal (.*) of Structures", caplog.text)


@pytest.mark.parametrize(
    ("attribute", "value", "internal"),
    [
        ("queue_sizes", geraft.query(redeem), "query 'queue_sizes'"),
        ("_find", redeem, "method '_find'"),
        ("_changed", False, "method '_changed'"),
        ("_geraft_keys_of", redeem, "method '_geraft_keys_of'"),
    ],
)
@pytest.mark.parametrize("place", ["subclass", "first mixin", "last mixin"])
def test_clash_is_reported_once(
    caplog: pytest.LogCaptureFixture, place: str, attribute: str, value: Any, internal: str
) -> None:
    own = type("Own", (Structures,) if place == "subclass" else (), {attribute: value})
    shop = type("Shop", (Structures, own) if place == "last mixin" else (own, Structures), {})
    type("Branch", (shop,), {})
    assert clashes(caplog) == [(f"Own.{attribute}", internal)]


@pytest.mark.parametrize(
    ("body", "says"),
    [
        ({"claim": redeem}, "Own.claim replaces the command 'claim'"),
        ({"delete": geraft.command(redeem)}, "Own.delete replaces the command 'delete'"),
        ({"redeem": geraft.command(name="claim", version=2)(redeem)}, "Own.redeem replaces the command 'claim'"),
        ({"snapshot": redeem}, r"Own can't replace snapshot\(\)"),
    ],
)
def test_code_that_each_node_would_run_is_refused(body: dict[str, Any], says: str) -> None:
    with pytest.raises(ConfigError, match=says):
        type("Own", (Structures,), body)
    with pytest.raises(ConfigError, match=says):
        type("Shop", (type("Own", (), body), Structures), {})


def test_documented_methods_and_proxies_are_silent(caplog: pytest.LogCaptureFixture) -> None:
    reference = (Path(__file__).parents[2] / "docs/reference/structures.md").read_text()
    documented = re.findall(r"#### `Structures\.(\w+)`", reference)
    assert "lock" in documented
    hooks = ["__init__", "restore", "time_passed", "next_deadline"]
    body: dict[str, Any] = dict.fromkeys(documented + hooks, redeem)
    del body["delete"]
    type("Shop", (Structures,), body | {"names": geraft.query(redeem)})

    class Shop(Structures, name="Structures"):
        state_hash_version = 2

    Shop.over(MemoryCluster(Shop)).dict("stock")["tea"] = 1
    assert Shop._geraft_name == "Structures"
    assert clashes(caplog) == []

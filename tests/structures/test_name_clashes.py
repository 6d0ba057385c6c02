"""A subclass of Structures gets a warning if it uses the name of an undocumented method."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

import geraft
from geraft.errors import ConfigError
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses
from geraft.testing.memory import MemoryCluster


def redeem(self: Any, coupon: str) -> None:
    self.set("coupons").add(coupon)


def clashes(caplog: pytest.LogCaptureFixture) -> list[tuple[str, str]]:
    return re.findall(r"(\S+) uses the name of the internal (.*) of Structures", caplog.text)


@pytest.mark.parametrize(
    ("attribute", "value", "internal"),
    [
        ("claim", geraft.command(redeem), "command 'claim'"),
        ("redeem", geraft.command(name="claim", version=2)(redeem), "command 'claim'"),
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


@pytest.mark.parametrize("body", [{"claim": redeem}, {"redeem": geraft.command(name="claim")(redeem)}])
def test_refused_clash_is_explained(caplog: pytest.LogCaptureFixture, body: dict[str, Any]) -> None:
    with pytest.raises(ConfigError):
        type("Shop", (Structures,), body)
    assert clashes(caplog) == [(f"Shop.{attribute}", "command 'claim'") for attribute in body]


def test_documented_methods_and_proxies_are_silent(caplog: pytest.LogCaptureFixture) -> None:
    reference = (Path(__file__).parents[2] / "docs/reference/structures.md").read_text()
    documented = re.findall(r"#### `Structures\.(\w+)`", reference)
    assert "lock" in documented
    hooks = ["__init__", "snapshot", "restore", "time_passed", "next_deadline"]
    body: dict[str, Any] = dict.fromkeys(documented + hooks, redeem)
    type("Shop", (Structures,), body | {"names": geraft.query(redeem), "delete": geraft.command(redeem)})

    class Shop(Structures, name="Structures"):
        state_hash_version = 2

    Shop.over(MemoryCluster(Shop)).dict("stock")["tea"] = 1
    assert Shop._geraft_name == "Structures"
    assert clashes(caplog) == []


def test_rename_after_a_snapshot_keeps_the_data_and_repairs_locks(tmp_path: Path) -> None:
    def open_shop(name: str) -> Any:
        kind = type("Shop", (Structures,), {name: geraft.command(name=name)(redeem)})
        return geraft.open(tmp_path, kind, id="n1", members=members)

    members = {"n1": free_addresses(1)[0]}
    with open_shop("claim") as shop:
        shop.claim("spring")
        shop.node.take_snapshot()
    with open_shop("redeem") as shop, shop.lock("report"):
        assert shop.set("coupons").copy() == {"spring"}

"""SiteNames: a secret key never selects other data in silence."""

from __future__ import annotations

import re
import shlex
from typing import Any

import pytest

from geraft.errors import ConfigError
from geraft.structures import Structures
from geraft.testing.memory import MemoryCluster
from geraft.web import SITES, SiteNames, _fingerprint


@pytest.fixture
def store() -> Structures:
    return MemoryCluster(Structures).object()


def names(store: Structures, *keys: str, site: str = "") -> tuple[str, str]:
    found = SiteNames(store, keys, site)
    return found.own("cache"), found.own("tasks", lasting=True)


def choices(store: Structures, key: str) -> list[str]:
    """Return the values of GERAFT_SITE that the refusal of the key offers. The refusal must write nothing."""
    index = store.node.read_index()
    with pytest.raises(ConfigError, match="another SECRET_KEY") as refusal:
        names(store, key)
    assert store.node.read_index() == index and _fingerprint(key) not in str(refusal.value)
    return [shlex.split(one)[0] for one in re.findall(r"GERAFT_SITE=('.*?'|\S+)", str(refusal.value))]


def test_unknown_key_is_refused_with_two_choices_that_work(store: Structures) -> None:
    assert names(store, "old") == ("cache", "tasks")
    earlier, new = choices(store, "new")
    assert names(store, "new", site=earlier) == ("cache", "tasks")
    assert names(store, "of the blog", site=new) == (f"cache {new}", f"tasks {new}")
    names(store, "of the wiki", site="the wiki")
    assert choices(store, "new") == [earlier, new, "the wiki", "site-3"]


def test_rotation_keeps_the_names_in_any_order_of_starts(store: Structures) -> None:
    for keys in (["2", "1"], ["1"], ["2"], ["3", "2"], ["3"], ["1"]):
        assert names(store, *keys) == ("cache", "tasks")


@pytest.mark.parametrize(
    ("rival", "is_accepted"), [(["a"], True), (["b", "a"], True), (["a", "b"], True), (["b"], False)]
)
def test_worker_that_another_one_overtakes_is_refused_only_for_another_key(
    store: Structures, monkeypatch: pytest.MonkeyPatch, rival: list[str], is_accepted: bool
) -> None:
    apply = store.node.apply

    def overtaken(*arguments: Any, **options: Any) -> Any:
        monkeypatch.undo()
        assert names(type(store).over(store.node), *rival) == ("cache", "tasks")
        return apply(*arguments, **options)

    monkeypatch.setattr(store.node, "apply", overtaken)
    if is_accepted:
        assert names(store, "a") == ("cache", "tasks")
    else:
        with pytest.raises(ConfigError, match=_fingerprint("b")):
            names(store, "a")


def test_records_of_the_earlier_guess_still_count(store: Structures) -> None:
    old, new = map(_fingerprint, ("old", "new"))
    store.dict(SITES).update({"program 00": old, f"key {old}": old, "name cache": old, "name tasks": old})
    store.dict(SITES).update({f"before {new}": old, f"key {new}": new})
    assert names(store, "new") == (f"cache {new}", "tasks")
    earlier, _ = choices(store, "newest")
    assert names(store, "newest", site=earlier) == (f"cache {new}", "tasks")


def test_older_data_admits_a_key_unless_a_named_site_has_it(store: Structures) -> None:
    names(store, "of the shop", site="shop")
    blog = SiteNames(store, ["of the blog"], has_older_data=lambda: True).own("cache")
    assert blog == names(store, "of the blog")[0] != "cache"
    with pytest.raises(ConfigError, match="GERAFT_SITE=shop"):
        SiteNames(store, ["of the shop"], has_older_data=lambda: True).check()

"""Reads that pass pending entries, and the values that a worker keeps, are never stale (rule 37)."""

from __future__ import annotations

from random import Random
from typing import Any
from unittest.mock import patch

import pytest
from lease_holder_model import CACHE, LeaseHolder, Site, encode

from geraft.errors import Refused
from geraft.frameworks import kept_values
from geraft.objects.calls import pack_batch

KEYS = "abcdefgh"
UNRELATED = encode("counter_add", "visits", 1)


def worker_with_items(ttl_seconds: float = 0) -> LeaseHolder:
    """Return a model whose worker keeps the items "a" and "b"."""
    model = LeaseHolder()
    model.write("cache_set", {"a": [1], "b": 2}, ttl_seconds)
    assert model.get("ab") == {"a": [1], "b": 2}
    model.question_count = 0
    return model


def test_values_and_misses_are_read_again_without_a_question() -> None:
    model = worker_with_items()
    assert model.get("c") == {}
    assert (model.get("abc"), model.question_count) == ({"a": [1], "b": 2}, 1)


def test_one_question_covers_applied_and_pending_entries() -> None:
    model = worker_with_items()
    model.write("cache_set", {"c": 3})
    model.append(encode("cache_set", CACHE, {"d": 4}))
    assert (model.get("a"), model.get("b"), model.question_count) == ({"a": [1]}, {"b": 2}, 1)


def test_callers_share_no_value() -> None:
    model = LeaseHolder()
    model.write("cache_set", {"a": [1]})
    for _ in range(3):
        assert model.get("a")["a"].pop() == 1


def test_kept_bytes_are_bounded() -> None:
    model = LeaseHolder()
    model.write("cache_set", dict.fromkeys(KEYS, bytes(1000)) | {"large": bytes(kept_values.ITEM_BYTES_MAX)})
    with patch.object(kept_values, "KEPT_BYTES_MAX", 4000):
        assert len(model.get([*KEYS, "large"])) == 9
        assert (len(model.get("fgh")), model.question_count) == (3, 1)
        assert (len(model.get("e")), model.question_count) == (1, 2)


def test_own_set_is_read_without_a_question() -> None:
    model = worker_with_items()
    model.set("c", 3)
    model.set("a", b"new", 60)
    assert (model.get("a"), model.question_count) == ({"a": b"new"}, 0)
    assert (model.get("b"), model.get("a"), model.question_count) == ({"b": 2}, {"a": b"new"}, 1)
    assert model.get("ab") == {"a": b"new", "b": 2}


@pytest.mark.parametrize("value", [[1], bytes(kept_values.ITEM_BYTES_MAX)], ids=["mutable", "large"])
def test_own_set_of_other_values_is_not_kept(value: Any) -> None:
    model = worker_with_items()
    model.set("a", value)
    assert (model.get("a"), model.question_count) == ({"a": value}, 1)


def test_own_set_that_fails_is_not_kept() -> None:
    def refuse() -> None:
        model.append(UNRELATED)
        raise Refused("the set has no effect")

    model = worker_with_items()
    with pytest.raises(Refused):
        model.kept.set("a", 1, 0, refuse)
    assert model.get("a") == {"a": [1]}


def test_rule_37_own_set_is_overtaken_before_its_answer() -> None:
    model = worker_with_items()
    model.set("a", 1, meanwhile=lambda: model.write("cache_delete", ["a"]))
    assert model.get("a") == {}


def test_rule_37_own_set_is_lost_in_a_restore() -> None:
    model, restored = worker_with_items(), worker_with_items()
    model.set("a", 1)
    restored.kept, restored.run = model.kept, model.run + 1
    restored.write("cache_set", {"a": 2})
    assert restored.get("a") == {"a": 2}


def test_rule_37_own_set_expires_while_its_answer_travels() -> None:
    model = worker_with_items()
    model.set("a", 1, 60, meanwhile=lambda: setattr(model, "idle_seconds", 600))
    assert model.get("a") == {}


def test_rule_37_own_set_is_overtaken_by_another_thread() -> None:
    model = worker_with_items()
    model.set("a", 1, meanwhile=lambda: model.set("a", 2))
    assert model.get("a") == {"a": 2}


CHANGES = {
    "set": encode("cache_set", CACHE, {"b": 3}),
    "add": encode("cache_add", CACHE, "c", 3),
    "increase": encode("cache_increase", CACHE, "b", 1),
    "delete": encode("cache_delete", CACHE, ["b"]),
    "cull": encode("cache_set", CACHE, {"e": 3}, 0, 2, 2),
    "clear": encode("cache_clear", CACHE),
    "deletion of the structure": encode("delete", CACHE),
    "batch": pack_batch([UNRELATED, encode("cache_delete", CACHE, ["b"])]),
    "command of a user": encode("change_in_place", "a"),
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("arrival", ["pending", "applied", "snapshot"])
def test_rule_37_change_is_seen_after_a_read_of_another_key(change: str, arrival: str) -> None:
    model = worker_with_items()
    before = model.get("abc")
    model.append(CHANGES[change])
    model.commit()
    if arrival == "applied":
        model.holder.apply_up_to(len(model.log))
    elif arrival == "snapshot":
        model.holder.install_snapshot_of(model.leader)
    assert model.get("d") == {}
    assert model.get("abc") == model.committed("abc") != before


@pytest.mark.parametrize(("seconds", "skipped_seconds"), [(10, 0), (0.01, 10)])
def test_rule_37_item_expires_with_a_pending_entry(seconds: float, skipped_seconds: float) -> None:
    model = worker_with_items(ttl_seconds=10)
    model.append(UNRELATED, seconds, skipped_seconds)
    model.commit()
    assert model.get("d") == model.get("a") == {}


def test_rule_37_item_expires_without_an_entry() -> None:
    model = worker_with_items()
    model.write("cache_expire", "a", 1000)
    model.idle_seconds = 900
    assert model.get("b") == {"b": 2}
    model.idle_seconds = 1500
    assert model.get("a") == {}
    model.idle_seconds = 900
    assert model.get("a") == {"a": [1]}
    model.idle_seconds = 1500
    assert model.get("a") == {}


def test_rule_37_item_returns_when_a_wrong_clock_is_corrected() -> None:
    model = worker_with_items(ttl_seconds=1000)
    model.idle_seconds = 5000
    assert model.get("a") == {}
    model.idle_seconds = 0
    assert model.get("d") == {}
    assert model.get("a") == {"a": [1]}


def test_rule_37_answer_of_the_leader_does_not_cover_pending_entries() -> None:
    model = worker_with_items()
    model.append(CHANGES["set"])
    assert model.get("b") == {"b": 2}
    model.commit()
    assert model.get("b") == {"b": 3}


def test_rule_37_passed_entry_is_replaced_in_another_term() -> None:
    model = worker_with_items()
    model.append(UNRELATED)
    assert model.get("b") == {"b": 2}
    model.change_term()
    model.write("cache_set", {"b": 3})
    assert model.get("b") == {"b": 3}


def test_rule_37_entries_that_another_node_has_passed_count_for_nothing() -> None:
    model, other = worker_with_items(), worker_with_items()
    other.run = 2
    other.append(UNRELATED)
    model.append(CHANGES["set"])
    with patch.object(model, "read_past", other.read_past):
        assert model.get("b") == {"b": 2}
    model.commit()
    assert model.get("b") == {"b": 3}


def test_rule_37_changes_since_a_later_position_do_not_apply_to_earlier_items() -> None:
    model = LeaseHolder()
    model.write("cache_set", {"b": 2})
    lease = kept_values.LeaseRecord(0, 0, 0, 1, 1)
    late_answer = model._ask("b", None)
    model.write("cache_set", {"b": 3})
    model.get("a")
    model.while_answer_travels = lambda: model.kept.ask("b", lease, lambda *_: late_answer)
    model.get("c")
    assert model.get("b") == {"b": 3}


def test_rule_37_read_of_two_keys_does_not_mix_two_answers() -> None:
    model = worker_with_items()
    unpack = kept_values.unpack

    def unpack_beside_another_thread(packed: bytes) -> Any:
        if not model.question_count:
            model.write("cache_set", {"a": 3, "b": 3})
            model.get("b")
        return unpack(packed)

    with patch.object(kept_values, "unpack", unpack_beside_another_thread):
        assert model.get("ab") == {"a": 3, "b": 3}


def test_rule_37_interrupted_answer_leaves_no_item() -> None:
    model = worker_with_items()
    with patch.object(kept_values, "pack", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
        model.get("ac")
    assert (model.get("b"), model.get("b"), model.question_count) == ({"b": 2}, {"b": 2}, 2)


LARGE = bytes(5000)
OVERFLOWS = {
    "set": [encode("cache_set_limited", CACHE, {"c": LARGE}, 0, 0, 3, 12_000, [5001])],
    "add": [encode("cache_add_limited", CACHE, "c", LARGE, 0, 0, 3, 12_000, [5001])],
    "fill": [encode("cache_fill_limited", CACHE, [("c", LARGE, 0, 0)], 0, 3, 12_000, [5001])],
    "set with a higher limit": [
        encode("cache_set_limited", CACHE, {"c": LARGE}, 0, 0, 3, 100_000, [5001]),
        encode("cache_set_limited", CACHE, {"d": 1}, 0, 0, 3, 12_000, [2]),
    ],
    "set beside a refused size": [
        encode("cache_set_limited", CACHE, {"c": LARGE}, 0, 0, 3, 12_000, [5001]),
        encode("cache_set_limited", CACHE, {"d": 1}, 0, 0, 3, 12_000, [-6001]),
    ],
}


def worker_with_large_items() -> LeaseHolder:
    """Return a model whose worker keeps "a", the older one of two large items. The cache has 10,004 bytes."""
    model = LeaseHolder()
    model.write("cache_set_limited", {"a": LARGE, "b": LARGE, "n": 1}, 0, 0, 3, 12_000, [5001, 5001, 2])
    assert model.get("a") == {"a": LARGE}
    return model


def test_rule_37_large_item_is_dropped_by_a_pending_write_of_another_key() -> None:
    for name, requests in OVERFLOWS.items():
        model = worker_with_large_items()
        for request in requests:
            model.append(request)
        model.commit()
        assert (model.get("e"), model.get("a")) == ({}, {}), name


def test_rule_37_small_item_is_dropped_by_a_pending_write_of_another_key() -> None:
    model = LeaseHolder()
    model.write("cache_set_limited", {"a": 1, "b": 1}, 0, 0, 3, 1000, [2, 2])
    assert model.get("a") == {"a": 1}
    model.append(encode("cache_set_limited", CACHE, {"c": 1}, 0, 0, 3, 1000, [2]))
    model.commit()
    assert (model.get("e"), model.get("a")) == ({}, {})


def test_read_passes_a_pending_write_that_fits_into_the_limit_in_bytes() -> None:
    model = worker_with_large_items()
    model.append(encode("cache_set_limited", CACHE, {"c": bytes(300)}, 0, 0, 3, 12_000, [301]))
    assert model.read_past(encode("cache_get", CACHE, ["a"])) is not None
    model.append(encode("cache_set_limited", CACHE, {"c": 1}, 0, 0, 3, 12_000, ["wrong"]))
    assert model.read_past(encode("cache_get", CACHE, ["a"])) is None


def test_rule_37_no_read_passes_an_old_call_of_a_users_command() -> None:
    model = LeaseHolder(level=7)
    model.write("cache_set", {"a": [1]})
    model.append(encode("change_in_place", "a"))
    model.commit()
    assert model.get("a") == {"a": [1, 0]}


class SiteWithOwnTime(Site, name="Site"):
    def time_passed(self) -> None:
        super().time_passed()
        self.cache(CACHE).clear()


def test_rule_37_no_read_passes_the_time_of_a_users_class() -> None:
    model = LeaseHolder(SiteWithOwnTime, level=7)  # from level 8 on, its changes are in the log
    model.write("cache_set", {"a": 1})
    model.append(UNRELATED)
    model.commit()
    assert model.get("a") == {}


# Random histories


def any_cache_command(chance: Random, name: str) -> bytes:
    key, seconds = chance.choice(KEYS), chance.choice((0, 2, 5, 50))
    limits = chance.choice((0, 0, 3, 6)), chance.choice((0, 1, 3))
    value = chance.choice((chance.random(), [chance.random()]))
    calls = [
        *[("cache_set", name, dict.fromkeys(chance.sample(KEYS, 2), value), seconds, *limits)] * 8,
        *[("cache_set_limited", name, {key: value}, seconds, *limits, 12_000, [chance.randrange(3000, 7000)])] * 3,
        ("cache_add", name, key, 1, seconds, *limits),
        ("cache_increase", name, key, 1),
        ("cache_expire", name, key, seconds),
        ("cache_delete", name, [key]),
        ("cache_set", name, key, key, key, key),
        ("cache_clear", name),
        ("change_in_place", key),
    ]
    return encode(*chance.choice(calls))


def any_command(chance: Random) -> bytes:
    name, key, seconds = chance.choice("xyz"), chance.choice((*"abc", 1, 1.0)), chance.choice((0, 2))
    calls = [
        ("dict_set", name, key, chance.random(), seconds),
        ("dict_update", name, {key: chance.random()}),
        ("dict_set_default", name, key, 1),
        ("dict_increase", name, key, 1),
        ("dict_expire", name, key, seconds),
        ("dict_pop", name, key),
        ("dicts_change", [], [("x", key, [1], seconds), (name, key, [], 0)]),
        ("dicts_change_and_expire", [], [("z", key, [1], 0)], [(name, chance.choice(([], [key])), seconds)]),
        ("set_add", name, [key]),
        ("claims_renew_in_groups", [], [(b"group", 2, chance.randrange(9), 0, [(name, [b"claim"])], [])]),
        *[("delete", name)] * 3,
    ]
    return any_cache_command(chance, name) if chance.random() < 0.3 else encode(*chance.choice(calls))


def test_rule_37_query_that_passes_has_one_answer_after_each_entry() -> None:
    chance, model, passed_count = Random(1), LeaseHolder(), 0
    queries = [
        encode(query, name, *arguments)
        for name in "xy"
        for query, *arguments in [
            ("cache_get", ["a"]),
            ("dict_get", 1),
            ("dict_get_many", ["a", "b"]),
            ("dict_length",),
            ("dict_seconds_left", "a"),
            ("set_has", "a"),
        ]
    ]
    for _ in range(300):
        for _ in range(chance.randint(1, 3)):
            model.append(any_command(chance), 0.5)
        answers = {}
        for query in queries:
            if isinstance(model.holder.answer(query), bytes) and (answer := model.read_past(query)) is not None:
                answers[query] = answer
        passed_count += len(answers)
        while model.holder.index < len(model.log):
            model.holder.apply_up_to(model.holder.index + 1)
            assert {query: model.holder.answer(query) for query in answers} == answers
    assert passed_count > 500


@pytest.mark.parametrize("seed_count", [1, pytest.param(50, marks=pytest.mark.extended)])
def test_worker_reads_the_committed_state_in_random_histories(seed_count: int) -> None:
    for seed in range(seed_count):
        chance, model = Random(seed), LeaseHolder()
        read_count = sum(take_step(model, chance) for _ in range(2000))
        assert model.question_count < 0.9 * read_count


def take_step(model: LeaseHolder, chance: Random) -> bool:
    """Take a random step, and return whether it was a read."""
    number = chance.random()
    if number < 0.05:
        request = any_cache_command(chance, chance.choice((CACHE, CACHE, "other")))
        model.append(request, chance.random(), chance.choice((0, 0, 0, 3, -3)))
    elif number < 0.25:
        model.leader.apply_up_to(model.leader.index + 1)
    elif number < 0.35:
        model.holder.apply_up_to(model.leader.index)
    elif number < 0.353:
        model.holder.install_snapshot_of(model.leader)
    elif number < 0.356:
        model.change_term()
    elif number < 0.357:
        model.append(encode("fail"))
    elif number < 0.38:
        model.while_answer_travels = lambda: [take_step(model, chance) for _ in range(8)]
    else:
        keys = chance.sample(KEYS, chance.randint(1, 2))
        expected = model.committed(keys)
        assert model.get(keys) == expected
        return True
    return False

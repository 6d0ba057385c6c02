"""Rules for keys: what they allow, where they are kept, and what requests are about."""

from __future__ import annotations

import random
from typing import Any

import pytest

from geraft import MemoryStorage, RaftNode
from geraft.calls.requests import Call, Caller, CallKind
from geraft.errors import AccessDenied, ConfigError, Refused, Rejected
from geraft.kv import KeyValueApp, commands
from geraft.objects.app import ObjectApp
from geraft.objects.calls import pack_at_once, pack_call, seal_method
from geraft.objects.methods import command
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.sessions import Answer, Limits, SessionTable, expiring_all, made_anew, opening, recording
from geraft.rights import (
    EVERYBODY,
    PREFIXES_MAX,
    RULES_MAX,
    AccessRule,
    AccessRules,
    Key,
    changed,
    checked_rule,
    encode_rule,
    keys_reader,
)
from geraft.runtime.key_authorizer import Judge
from geraft.simple import to_raft_app
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses
from geraft.threads.native import monotonic
from geraft.watches.changes import Place

RULES = AccessRules(
    {
        "web": AccessRule("web", read=("prices/",), write=("orders/", "carts/")),
        EVERYBODY: AccessRule(EVERYBODY, read=("prices/",)),
    }
)


def refused(client: str, *keys: Key) -> bool:
    return RULES.refusal(client, keys, is_command=True) is not None


def test_a_rule_allows_what_begins_so_and_nothing_else() -> None:
    assert not refused("web", Key("prices/tea"), Key("orders/7", writes=True), Key("carts/7"))
    assert refused("web", Key("prices/tea", writes=True))
    assert refused("web", Key("orders", writes=True))
    assert refused("web", Key("orders/7", writes=True), Key("users/ann"))
    assert not refused("web", Key("orders/2026/", begins=True))
    assert refused("web", Key("ord", begins=True)), "some of them begin otherwise"
    assert refused("web", Key("", begins=True))
    assert not refused("ann", Key("prices/tea")) and refused("ann", Key("orders/7"))
    denied = RULES.refusal("web", None, is_command=True)  # nobody knows what it is about
    assert isinstance(denied, AccessDenied) and "client web may not write everything" in str(denied)
    assert AccessRules({}).refusal("web", None, is_command=True) is None


def test_a_rule_that_can_not_be_one_is_refused() -> None:
    with pytest.raises(ConfigError, match="name the client"):
        checked_rule("")
    with pytest.raises(ConfigError, match="lists of prefixes"):
        checked_rule("web", read="prices/")
    with pytest.raises(ConfigError, match="100 prefixes"):
        checked_rule("web", write=map(str, range(PREFIXES_MAX + 1)))
    with pytest.raises(ConfigError, match="1000 characters"):
        checked_rule("web", write=["x" * 1001])
    full = AccessRules({str(number): AccessRule(str(number)) for number in range(RULES_MAX)})
    assert isinstance(changed(full, encode_rule(AccessRule("web"))), Refused)
    assert isinstance(changed(full, encode_rule(AccessRule("7", ("a",)))), AccessRules)


def test_rules_are_kept_with_the_sessions_and_outlive_a_recovery_and_a_restore() -> None:
    table = SessionTable()
    table.note_changes()
    table.changes()

    def apply(index: int, command: bytes) -> None:
        table.apply(index, command, lambda command, index: b"")

    def act(**rule: Any) -> bytes:
        return recording(pb.AdminAct(who="ann", did="it", access=pb.AccessRule(**rule)).SerializeToString())

    apply(1, act(client="web", write=["orders/"]))
    apply(2, act(client="ann", read=["a", "b"]))
    apply(3, recording(pb.AdminAct(who="ann", did="removed n3").SerializeToString()))
    assert table.access is not None
    rules = list(table.access)
    assert rules == [AccessRule("ann", ("a", "b")), AccessRule("web", (), ("orders/",))]
    assert "access" in table.changes() and "access" not in table.changes()
    apply(4, expiring_all(7))
    for encoded in (table.encode(), made_anew(pb.AppliedTime(), table.encode())):
        kept = SessionTable.decode(encoded).access
        assert kept is not None and list(kept) == rules
    apply(5, act(client="web", dropped=True))
    apply(6, act(client="ann", dropped=True))
    assert table.access is None
    assert table.changes()["access"] == b""


# What requests are about


def test_the_key_value_store_tells_the_keys() -> None:
    read = keys_reader(to_raft_app(KeyValueApp()))
    assert read(commands.put("a", b"1"), True) == [Key("a", writes=True)]
    assert read(commands.delete("a"), True) == [Key("a", writes=True)]
    assert read(commands.compare_and_set("a", None, b"1"), True) == [Key("a", writes=True)]
    assert read(commands.get("a"), False) == [Key("a")]
    assert read(commands.list_pairs("a", 7, "ab"), False) == [Key("a", begins=True)]
    assert read(commands.changes("a", Place(1, 2, 3)), False) == [Key("a", begins=True)]
    for request in (b"", b"\xff", b"text"):
        assert read(request, True) is None and read(request, False) is None


class Shop(Structures):
    @command
    def sell(self, name: str) -> None:
        self.dict_clear("secrets")


def call(kind: type[Structures], name: str, *arguments: Any) -> bytes:
    method = kind._geraft_methods[name]
    return pack_call(seal_method(kind._geraft_name, method), method, arguments)


def test_structures_tell_their_names_and_what_a_class_adds_may_be_about_anything() -> None:
    read = keys_reader(to_raft_app(ObjectApp(Shop)))
    samples = {"guards": [["a", 1, []]], "changes": [["a", 1, [2], 0]], "claims": [["a", b"x", 1.0]], "prefix": "a"}
    for name, method in Structures._geraft_methods.items():
        arguments = ["a" if each == "name" else samples.get(each, 0) for each in method.parameters]
        keys = read(call(Shop, name, *arguments), method.noun == "command")
        assert keys and {key.name for key in keys} == {"a"}, name
        assert any(key.writes for key in keys) == (method.noun == "command"), name
    change = call(Shop, "dicts_change", [["a", 1, []]], [["b", 1, [2], 0]])
    assert read(change, True) == [Key("a"), Key("b", writes=True)]
    both = pack_at_once([call(Shop, "counter_add", "a", 1), call(Shop, "delete", "b")])
    assert read(both, True) == [Key("a", writes=True), Key("b", writes=True)]
    assert read(pack_at_once([call(Shop, "counter_add", "a", 1), call(Shop, "sell", "a")]), True) is None
    assert read(call(Shop, "sell", "a"), True) is None
    assert read(call(Shop, "counter_add", 7, 1), True) is None
    assert read(call(Shop, "counter_add", "a", 1), False) is None, "a command is no query"
    assert read(b"text", True) is None


def test_who_may_not_do_something_with_keys_is_logged_without_the_key_once_a_minute(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    judge = Judge(to_raft_app(KeyValueApp()), lambda: RULES)

    def ask(kind: CallKind, message: bytes) -> bool:
        return judge.refusal(RULES, Call(kind, message, deadline=0.0, caller=Caller("web"))) is not None

    assert not ask(CallKind.READ, commands.get("orders/7")) and not caplog.messages
    for _ in range(3):
        assert ask(CallKind.READ, commands.get("users/ann"))
        assert ask(CallKind.APPLY, commands.put("users/ann", b"secret"))
    told = [f"client web was not allowed to {did} a key, by the rules for keys" for did in ("read", "write")]
    assert caplog.messages == told
    monkeypatch.setattr("geraft.runtime.key_authorizer.monotonic", lambda: monotonic() + 60.0)
    assert ask(CallKind.READ, commands.get("users/ann"))
    assert len(caplog.messages) == 3


def test_nobody_can_foretell_the_name_of_a_session() -> None:
    """Who has one is answered in the place of its owner, and some generators give themselves away by what they gave."""
    (address,) = free_addresses(1)
    with RaftNode(to_raft_app(KeyValueApp()), MemoryStorage(), id="n1", bootstrap={"n1": address}) as node:
        assert isinstance(node._runtime.parts.raft.rng, random.SystemRandom)


def test_access_denied_is_final() -> None:
    assert issubclass(AccessDenied, Rejected)


def test_a_release_that_does_not_know_acts_takes_one_for_the_end_of_no_session() -> None:
    """So members of both may be one cluster: what it can't read of the command is left out here."""
    record = pb.SessionCommand.FromString(recording(pb.AdminAct(who="ann", did="it").SerializeToString()))
    record.ClearField("act")
    table = SessionTable()
    table.apply(1, opening(Limits()), lambda command, index: b"")
    before = table.encode()
    assert table.apply(2, record.SerializeToString(), lambda command, index: b"") == Answer(2)
    assert table.encode() == before

"""Access rules for keys: what they permit, where they are stored, and which keys requests use."""

from __future__ import annotations

import random
from typing import Any

import pytest

from geraft import MemoryStorage, RaftNode
from geraft.calls.requests import Call, CallKind, RemoteCaller, SessionWrite
from geraft.errors import AccessDenied, ConfigError, Refused, Rejected
from geraft.kv import KeyValueApp, commands
from geraft.objects.app import ObjectApp
from geraft.objects.calls import pack_batch, pack_call, seal_method
from geraft.objects.methods import command
from geraft.pb import geraft_pb2 as pb
from geraft.replicated.cluster_state import ClusterState, admin_act_command, restored_cluster_state
from geraft.replicated.sessions import expire_sessions_command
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
from geraft.runtime.key_authorizer import KeyAuthorizer
from geraft.simple import to_raft_app
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses
from geraft.threads.native import monotonic
from geraft.watches.changes import WatchPosition

RULES = AccessRules(
    {
        "web": AccessRule("web", read=("prices/",), write=("orders/", "carts/")),
        EVERYBODY: AccessRule(EVERYBODY, read=("prices/",)),
    }
)


def refused(client: str, *keys: Key) -> bool:
    return RULES.refusal(client, keys, is_command=True) is not None


def test_access_rule_permits_its_prefixes_only() -> None:
    assert not refused("web", Key("prices/tea"), Key("orders/7", writes=True), Key("carts/7"))
    assert refused("web", Key("prices/tea", writes=True))
    assert refused("web", Key("orders", writes=True))
    assert refused("web", Key("orders/7", writes=True), Key("users/ann"))
    assert not refused("web", Key("orders/2026/", begins=True))
    assert refused("web", Key("ord", begins=True)), "some of the keys have another prefix"
    assert refused("web", Key("", begins=True))
    assert not refused("ann", Key("prices/tea")) and refused("ann", Key("orders/7"))
    denied = RULES.refusal("web", None, is_command=True)  # its keys are unknown
    assert isinstance(denied, AccessDenied) and "client web may not write all keys" in str(denied)
    assert AccessRules({}).refusal("web", None, is_command=True) is None


def test_invalid_access_rule_is_rejected() -> None:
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


def test_access_rules_survive_recovery_and_restore() -> None:
    table = ClusterState()
    table.track_changes()
    table.changes()

    def apply(index: int, command: bytes) -> None:
        table.apply(index, command, lambda command, index: b"")

    def act(**rule: Any) -> bytes:
        return admin_act_command(pb.AdminAct(who="ann", did="it", access=pb.AccessRule(**rule)).SerializeToString())

    apply(1, act(client="web", write=["orders/"]))
    apply(2, act(client="ann", read=["a", "b"]))
    apply(3, admin_act_command(pb.AdminAct(who="ann", did="removed n3").SerializeToString()))
    assert table.access is not None
    rules = list(table.access)
    assert rules == [AccessRule("ann", ("a", "b")), AccessRule("web", (), ("orders/",))]
    assert "access" in table.changes() and "access" not in table.changes()
    apply(4, expire_sessions_command(7))
    for encoded in (table.encode(), restored_cluster_state(pb.AppliedTime(), table.encode())):
        kept = ClusterState.decode(encoded).access
        assert kept is not None and list(kept) == rules
    apply(5, act(client="web", dropped=True))
    apply(6, act(client="ann", dropped=True))
    assert table.access is None
    assert table.changes()["access"] == b""


# Keys of requests


def test_key_value_store_reports_the_keys_of_requests() -> None:
    read = keys_reader(to_raft_app(KeyValueApp()))
    assert read(commands.put("a", b"1"), True) == [Key("a", writes=True)]
    assert read(commands.delete("a"), True) == [Key("a", writes=True)]
    assert read(commands.compare_and_set("a", None, b"1"), True) == [Key("a", writes=True)]
    assert read(commands.get("a"), False) == [Key("a")]
    assert read(commands.list_pairs("a", 7, "ab"), False) == [Key("a", begins=True)]
    assert read(commands.changes("a", WatchPosition(1, 2, 3)), False) == [Key("a", begins=True)]
    for request in (b"", b"\xff", b"text"):
        assert read(request, True) is None and read(request, False) is None


class Shop(Structures):
    @command
    def sell(self, name: str) -> None:
        self.dict_clear("secrets")


def call(kind: type[Structures], name: str, *arguments: Any) -> bytes:
    method = kind._geraft_methods[name]
    return pack_call(seal_method(kind._geraft_name, method), method, arguments)


def test_structures_report_their_names_and_other_methods_may_use_any_key() -> None:
    read = keys_reader(to_raft_app(ObjectApp(Shop)))
    samples = {"guards": [["a", 1, []]], "changes": [["a", 1, [2], 0]], "claims": [["a", b"x", 1.0]], "prefix": "a"}
    samples |= {"puts": [["a", [1], 0, 0]], "finished": [["a", b"x"]], "wanted": [["a", [b"x"], 1.0, 0]]}
    samples |= {"expiries": [["a", [], 1.0]]}
    for name, method in Structures._geraft_methods.items():
        arguments = ["a" if each == "name" else samples.get(each, 0) for each in method.parameters]
        keys = read(call(Shop, name, *arguments), method.noun == "command")
        if name == "claims_renew_in_groups":  # it also renews claims that it does not name
            assert keys == [Key("", writes=True, begins=True)]
            continue
        assert keys and {key.name for key in keys} == {"a"}, name
        assert any(key.writes for key in keys) == (method.noun == "command"), name
    change = call(Shop, "dicts_change", [["a", 1, []]], [["b", 1, [2], 0]])
    assert read(change, True) == [Key("a"), Key("b", writes=True)]
    expiry = call(Shop, "dicts_change_and_expire", [["a", 1, []]], [["b", 1, [2], 0]], [["c", [], 1.0]])
    assert read(expiry, True) == [Key("a"), Key("b", writes=True), Key("c", writes=True)]
    parts = [["a", b"x"]], [["b", 1, []]], [["c", 1, [2], 0]], [["d", [1], 0, 0]], [["e", [b"x"], 1.0, 0]]
    exchange = read(call(Shop, "queues_exchange", *parts, 0), True)
    assert exchange == [Key("b"), *(Key(name, writes=True) for name in "acde")]
    both = pack_batch([call(Shop, "counter_add", "a", 1), call(Shop, "delete", "b")])
    assert read(both, True) == [Key("a", writes=True), Key("b", writes=True)]
    assert read(pack_batch([call(Shop, "counter_add", "a", 1), call(Shop, "sell", "a")]), True) is None
    assert read(call(Shop, "sell", "a"), True) is None
    assert read(call(Shop, "counter_add", 7, 1), True) is None
    assert read(call(Shop, "counter_add", "a", 1), False) is None, "a command is not a query"
    assert read(b"text", True) is None


def test_feed_name_counts_as_a_written_key() -> None:
    judge = KeyAuthorizer(to_raft_app(KeyValueApp()), lambda: RULES)

    def moved(client: str, name: str) -> AccessDenied | None:
        mark = pb.FeedMark(name=name, reader=7, opens=True).SerializeToString()
        session = SessionWrite(0, 0, 0)
        call = Call(CallKind.MARK_FEED, mark, deadline=0.0, session=session, caller=RemoteCaller(client))
        return judge.refusal(RULES, call)

    assert moved("web", "orders/index") is None
    assert moved("", "billing") is None, "the node itself and admins are not restricted"
    denied = moved("web", "billing")
    assert denied is not None and "client web may not read the feed 'billing'" in str(denied)
    assert moved("web", "prices/index") is not None, "the name may be read, but not written"


def test_denied_access_is_logged_once_a_minute_without_the_key(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    judge = KeyAuthorizer(to_raft_app(KeyValueApp()), lambda: RULES)

    def ask(kind: CallKind, message: bytes) -> bool:
        return judge.refusal(RULES, Call(kind, message, deadline=0.0, caller=RemoteCaller("web"))) is not None

    assert not ask(CallKind.READ, commands.get("orders/7")) and not caplog.messages
    for _ in range(3):
        assert ask(CallKind.READ, commands.get("users/ann"))
        assert ask(CallKind.APPLY, commands.put("users/ann", b"secret"))
    reported = [f"client web was not allowed to {did} a key, by the rules for keys" for did in ("read", "write")]
    assert caplog.messages == reported
    monkeypatch.setattr("geraft.runtime.key_authorizer.monotonic", lambda: monotonic() + 60.0)
    assert ask(CallKind.READ, commands.get("users/ann"))
    assert len(caplog.messages) == 3


def test_session_names_are_unpredictable() -> None:
    """The holder of a session name gets the answers of its owner, and earlier values reveal later ones with some
    generators."""
    (address,) = free_addresses(1)
    with RaftNode(to_raft_app(KeyValueApp()), MemoryStorage(), id="n1", bootstrap={"n1": address}) as node:
        assert isinstance(node._runtime.parts.raft.rng, random.SystemRandom)


def test_access_denied_is_final() -> None:
    assert issubclass(AccessDenied, Rejected)


def test_refused_renewal_in_groups_is_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    judge = KeyAuthorizer(to_raft_app(ObjectApp(Structures)), lambda: RULES)
    for request, line_count in (
        (call(Structures, "claims_renew_in_groups", [], []), 0),
        (call(Structures, "claims_renew", [["secret", b"x", 1.0]]), 1),
    ):
        assert judge.refusal(RULES, Call(CallKind.APPLY, request, deadline=0.0, caller=RemoteCaller("web")))
        assert caplog.text.count("was not allowed") == line_count

"""Commands of every kind have a readable description."""

from __future__ import annotations

import geraft
from geraft.common.versions import FEATURE_LEVEL
from geraft.errors import Refused
from geraft.kv import put
from geraft.objects import MethodCall, method_calls
from geraft.objects.app import ObjectApp
from geraft.pages.commands import Kind, encode_request
from geraft.sql import Statement
from geraft.sql.statements import pack_statements
from geraft.testing.objects import record
from geraft.words import in_words


class Bank(geraft.ReplicatedObject):
    def __init__(self) -> None:
        self.balance = 0

    @geraft.command
    def deposit(self, cents: int) -> int:
        self.balance += cents
        return self.balance


def test_commands_of_each_kind_are_described() -> None:
    (deposit,) = record(Bank, lambda bank: bank.deposit(5)).commands
    assert in_words(deposit) == "Bank.deposit(5)"
    assert in_words(put("color", b"green")) == "put color green"
    assert in_words(b"deposit 10") == "deposit 10"
    assert in_words(b"\xff") is None and in_words(b"") == "" and in_words(b"\x92\x00\xff") is None
    insert = Statement("insert into dogs values (?)", ["Cleo"])
    both = pack_statements([insert, Statement("delete from cats")])
    assert in_words(both) == "insert into dogs values (?) ['Cleo']; delete from cats"


class Clock(Bank):
    def time_passed(self) -> None:
        self.balance += 1


def test_outcomes_are_described_by_their_calls() -> None:
    app = ObjectApp(Clock)
    app.feature_level_raised(FEATURE_LEVEL)
    (deposit,) = record(Clock, lambda bank: bank.deposit(5)).commands
    outcomes = app.entries_for(deposit, 1) + app.entries_for(None, 1)
    assert list(map(in_words, outcomes)) == ["Clock.deposit(5)", "changes by time_passed or __init__"]


def test_commands_of_databases_are_described_without_pages() -> None:
    assert in_words(encode_request(Kind.STAGE, "shop", body=bytes(9000))) == "database shop: stage pages (9025 bytes)"
    acquire = encode_request(Kind.ACQUIRE, "shop", body=b"web\x1b:7")
    assert in_words(acquire) == "database shop: acquire the write lease for web\\x1b:7"
    assert in_words(acquire[:9]) == "invalid command of a database"
    assert len({in_words(encode_request(kind, "shop")) for kind in Kind}) == len(Kind)


def test_method_calls_returns_calls_with_their_outcomes() -> None:
    (deposit,) = record(Bank, lambda bank: bank.deposit(5)).commands
    assert method_calls(deposit) == [MethodCall("Bank", "deposit", (5,))]
    refused = Refused("no")
    assert method_calls(deposit, refused) == [MethodCall("Bank", "deposit", (5,), True, None, refused)]
    assert method_calls(b"deposit 10") == []

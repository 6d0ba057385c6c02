"""Every interface applies the same checks to ids and to addresses."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import click
import pytest

from geraft import Client, MemoryStorage, RaftHost, RaftNode
from geraft.admin.command import AddressParam, MembersParam, NodeIdParam, one_line
from geraft.core.entries import EntryBatch, EntryKind
from geraft.core.membership import Configuration, Member
from geraft.errors import ConfigError, GeraftError
from geraft.kv import KeyValueApp
from geraft.names import checked_address, checked_member_address, checked_members, printable
from geraft.pb import geraft_pb2 as pb
from geraft.recovery import recover
from geraft.replicated.encoding import BadRecord, decode_batch, encode_batch
from geraft.simple import MemoryRepository, to_raft_app
from geraft.storage.base import Identity
from geraft.transport.clients import admin_requests
from geraft.transport.protocol import failures, wire
from geraft.transport.protocol.wire import BadMessage

WRONG_ADDRESSES = {
    "http://10.0.0.1:7001": "leave out http://",
    "tcp://n1:7001/": "leave out tcp://",
    "10.0.0.1:7001/": "leave out the slash",
    "unix:/tmp/socket": "leave out the slash",
    "::1:7001": "in brackets",
    "::1": "in brackets",
    "2001:db8::5:7001": "in brackets",
    "[::1]": "add the port",
    "[n1]:7001": "not an IPv6 address",
    "10.0.0.1": "add the port",
    "n1": "add the port",
    "": "add the port",
    ":7001": "name the host too",
    "n1:": "a number up to 65535",
    "n1:http": "a number up to 65535",
    "n1:70000": "a number up to 65535",
    "n1:+1": "a number up to 65535",
    "10.0.0.256:7001": "looks like an IPv4 address",
    "10.0.1:7001": "looks like an IPv4 address",
    "root@n1:7001": "letters, digits, dots and dashes",
    "n1..test:7001": "letters, digits, dots and dashes",
    f"{'n' * 64}:7001": "letters, digits, dots and dashes",
    f"{'n.' * 200}:7001": "letters, digits, dots and dashes",
    "n 1:7001": "without spaces and control characters",
    "n1:7001\n": "without spaces and control characters",
    "n1\x1b[31m:7001": "without spaces and control characters",
    "n1\0:7001": "without spaces and control characters",
    "größe:7001": "in ASCII",
    "n1:\u0661": "in ASCII",
}
WRONG_IDS = ["", " ", "n 1", "n,1", "n=1", "n1\n", "n1\0", "n1\x1b[31m", "n1\x7f", "größe", "n" * 256]


def node(**arguments: Any) -> RaftNode:
    return RaftNode(to_raft_app(KeyValueApp(), MemoryRepository()), MemoryStorage(), **{"id": "n1", **arguments})


def recovered(voters: dict[str, str]) -> None:
    store = MemoryStorage()
    store.open()
    founded = Configuration(voters=(Member("n1", "n1:1"),))
    first = EntryBatch(term=1, first_index=1, kind=EntryKind.CONFIGURATION, commands=(b"",), configuration=founded)
    store.initialise(Identity("c", "n1", "s"), [first])
    store.close()
    recover(store, voters=voters)


def configured(member: Member) -> None:
    batch = EntryBatch(
        term=1,
        first_index=1,
        kind=EntryKind.CONFIGURATION,
        commands=(b"",),
        configuration=Configuration(voters=(member,)),
    )
    decode_batch(encode_batch(batch))


def call_without_server(ask: Callable[[Client], object]) -> None:
    with Client("127.0.0.1:1") as client:
        ask(client)


ADDRESS_INTERFACES: dict[str, Callable[[str], object]] = {
    "bootstrap": lambda address: node(bootstrap={"n1": "n1:1", "n2": address}),
    "listen": lambda address: node(listen=address or "x"),
    "advertise": lambda address: node(advertise=address or "x"),
    "join": lambda address: node(listen="n1:1", join=[address]),
    "dial": lambda address: node(dial={address: "n1:1"}),
    "dialled": lambda address: node(dial={"n1:1": address}),
    "RaftHost": RaftHost,
    "Client": lambda address: Client([address or "x"]),
    "Client.take_snapshot": lambda address: call_without_server(lambda client: client.take_snapshot(address or "x")),
    "Client.add_server": lambda address: call_without_server(lambda client: client.add_server("n2", address)),
    "Client.change_membership": lambda address: call_without_server(
        lambda client: client.change_membership(voters={"n1": address or "x"})
    ),
    "AddServer": lambda address: admin_requests.decode_add(pb.AddServerReq(id="n2", address=address), 0.0),
    "ChangeMembership": lambda address: admin_requests.decode_change(
        pb.ChangeMembershipReq(voters=[pb.Member(id="n2", address=address or "x")]), 0.0
    ),
    "an entry": lambda address: configured(Member("n1", address)),
    "recover": lambda address: recovered({"n1": address}),
    "--listen": lambda address: AddressParam().convert(address, None, None),
    "--bootstrap": lambda address: MembersParam().convert({"n1": address}, None, None),
}
ID_INTERFACES: dict[str, Callable[[str], object]] = {
    "id": lambda id: node(id=id),
    "bootstrap": lambda id: node(bootstrap={"n1": "n1:1", id: "n2:1"}),
    "Client.add_server": lambda id: call_without_server(lambda client: client.add_server(id, "n2:1")),
    "Client.remove_server": lambda id: call_without_server(lambda client: client.remove_server(id)),
    "Client.promote": lambda id: call_without_server(lambda client: client.promote(id)),
    "Client.demote": lambda id: call_without_server(lambda client: client.demote(id)),
    "Client.transfer_leadership": lambda id: call_without_server(lambda client: client.transfer_leadership(id or " ")),
    "Client.change_membership": lambda id: call_without_server(lambda client: client.change_membership(voters=[id])),
    "AddServer": lambda id: admin_requests.decode_add(pb.AddServerReq(id=id, address="n2:1"), 0.0),
    "the store of AddServer": lambda id: admin_requests.decode_add(
        pb.AddServerReq(id="n2", address="n2:1", store_id=id or " "), 0.0
    ),
    "RemoveServer": lambda id: admin_requests.decode_remove(pb.RemoveServerReq(id=id), 0.0),
    "TransferLeadership": lambda id: admin_requests.decode_transfer(pb.TransferLeadershipReq(target=id or " "), 0.0),
    "an entry": lambda id: configured(Member(id, "n1:1")),
    "recover": lambda id: recovered({"n1": "n1:1", id: "n2:1"}),
    "--id": lambda id: NodeIdParam().convert(id, None, None),
    "--bootstrap": lambda id: MembersParam().convert({"n1": "n1:1", id: "n2:1"}, None, None),
    **{
        f"the header's {name}": lambda id, name=name: wire.check_header(
            pb.Header(**{"cluster_id": "c", "sender": "n2", "receiver": "n1", "sender_store": "s2", name: id})
        )
        for name in ("cluster_id", "sender", "receiver", "sender_store")
    },
}
REFUSALS = (ConfigError, BadMessage, BadRecord, click.BadParameter)


def message_of(error: BaseException) -> str:
    return error.message if isinstance(error, click.BadParameter) else str(error)


@pytest.mark.parametrize("interface", ADDRESS_INTERFACES)
def test_invalid_address_is_rejected_with_the_mistake_in_it(interface: str) -> None:
    for address, mistake in WRONG_ADDRESSES.items():
        with pytest.raises(REFUSALS) as refused:
            ADDRESS_INTERFACES[interface](address)
        assert mistake in message_of(refused.value) or not address, (address, message_of(refused.value))
        assert message_of(refused.value).isprintable()


@pytest.mark.parametrize("interface", ID_INTERFACES)
def test_invalid_id_is_rejected(interface: str) -> None:
    for id in WRONG_IDS:
        with pytest.raises(REFUSALS, match=r"printable ASCII|not of the form") as refused:
            ID_INTERFACES[interface](id)
        assert message_of(refused.value).isprintable()
        assert len(message_of(refused.value)) < 400


def test_equal_addresses_are_normalised_to_equal_text() -> None:
    for given, one_form in {
        "LOCALHOST:07001": "localhost:7001",
        "[0:0::1]:7001": "[::1]:7001",
        "[2001:DB8::]:1": "[2001:db8::]:1",
        "web_1.internal.:65535": "web_1.internal.:65535",
        "10.0.0.1:0": "10.0.0.1:0",
    }.items():
        assert checked_address(given) == one_form
        assert checked_address(one_form) == one_form


def test_member_address_must_be_reachable_by_others() -> None:
    for nowhere in ("0.0.0.0:7001", "[::]:7001", "[0::0]:7001", "10.0.0.1:0"):
        with pytest.raises(ConfigError, match="other nodes can connect to"):
            checked_member_address(nowhere)
    for nowhere in ("0.0.0.0:7001", "[::]:7001"):
        with pytest.raises(ConfigError, match="in the bootstrap list, the address of n1 must be one that"):
            node(bootstrap={"n1": nowhere})
        assert node(listen=nowhere, bootstrap={"n1": "10.0.0.1:7001"}).address == nowhere


def test_two_members_with_one_address_are_rejected() -> None:
    with pytest.raises(ConfigError, match="both at n1:7001"):
        checked_members({"a": "n1:7001", "b": "N1:7001"})
    assert checked_members({"a": "n1:7001", "b": "n1:7002"}) == {"a": "n1:7001", "b": "n1:7002"}


def test_control_characters_from_others_are_escaped() -> None:
    raw = "x\n2026-12-01 CRITICAL forged\x1b[31m red\u202e\0"
    shown = "x\\n2026-12-01 CRITICAL forged\\x1b[31m red\\u202e\\x00"
    assert printable(raw) == shown
    assert printable("Zürich, 東京") == "Zürich, 東京"
    reported = failures.error_from_failure(
        pb.Failure(error="NotLeader", message=raw, leader_id=raw, leader_address=raw)
    )
    assert (str(reported), vars(reported)) == (shown, {"leader_id": shown, "leader_address": ""})
    assert str(failures.error_from_failure(pb.Failure(error=raw, message="m"))) == f"{shown}: m"
    member = pb.Member(id=raw, address="n1:1")
    answer = pb.ClusterInfoRep(leader_id=raw, term=3, configuration=pb.Configuration(voters=[member]))
    parsed = wire.parse_answer(pb.ClusterInfoRep.FromString, answer.SerializeToString())
    assert (parsed.leader_id, parsed.configuration.voters[0].id, parsed.term) == (shown, shown, 3)
    counts = wire.parse_answer(pb.MeasureRep.FromString, pb.MeasureRep(queues={raw: 4}).SerializeToString())
    assert dict(counts.queues) == {shown: 4}
    assert one_line(GeraftError(raw)) == "x 2026-12-01 CRITICAL forged\\x1b[31m red\\u202e\\x00"

"""Access rules in a cluster with certificates: they apply on every interface, and the audit log names who set them."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from node_stories import Nodes

from geraft import Client, RaftNode, SqliteStorage
from geraft.calls.requests import Call, CallKind, RemoteCaller
from geraft.cli import main
from geraft.errors import AccessDenied, Rejected
from geraft.feeds import AdminAct, FeedItem
from geraft.kv import commands, watch
from geraft.pb import geraft_pb2 as pb
from geraft.rights import AccessRule
from geraft.security.identity import SecurityRole, TlsIdentity
from geraft.service import run_in_grpc
from geraft.testing.certificates import Certificates
from geraft.testing.cluster import wait_until
from geraft.threads.native import monotonic

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def nodes(certificates: Certificates, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Nodes]:
    place = tmp_path_factory.mktemp("nodes")
    nodes = Nodes(storage=lambda id: SqliteStorage(place / id / "log.db"))
    for id in nodes.members:
        nodes.make(id, tls=certificates.tls(id)).start()
    try:
        nodes.leader()
        yield nodes
    finally:
        nodes.stop()


@pytest.fixture(scope="module")
def admin(certificates: Certificates, nodes: Nodes) -> Iterator[Client]:
    with Client(nodes.members.values(), 60.0, tls=certificates.client("admin")) as client:
        client.apply(commands.put("orders/1", b"tea"))
        client.apply(commands.put("users/ann", b"secret"))
        client.set_access("web", write=["orders/"], read=["prices/"])
        yield client


@pytest.fixture(scope="module")
def web(certificates: Certificates, nodes: Nodes, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    credentials = certificates.write(tmp_path_factory.mktemp("web"), TlsIdentity("bank", SecurityRole.WRITE, "web"))
    with Client(nodes.members.values(), 60.0, tls=credentials) as client:
        yield client


def test_access_rule_applies_on_every_member(nodes: Nodes, admin: Client, web: Client) -> None:
    web.apply(commands.put("orders/2", b"milk"))
    assert commands.decode_value(web.read(commands.get("orders/2"))) == b"milk"
    assert [key for key, _ in commands.decode_pairs(web.read(commands.list_pairs("orders/")))] == [
        "orders/1",
        "orders/2",
    ]
    with pytest.raises(AccessDenied, match="client web may not write 'users/ann': that requires a rule"):
        web.apply(commands.put("users/ann", b"x"))
    with pytest.raises(AccessDenied, match="may not write 'prices/tea'"):
        web.commit(commands.put("prices/tea", b"x"))
    with pytest.raises(AccessDenied, match="may not read all keys"):
        web.read(commands.list_pairs())
    with pytest.raises(AccessDenied, match="may not read all keys that begin with 'users/'"):
        next(watch(web, "users/"))
    (refused, done) = web.apply_many([commands.delete("users/ann"), commands.put("orders/3", b"")])
    assert isinstance(refused, AccessDenied) and isinstance(done, bytes)
    for id, address in nodes.members.items():
        for level in ("linearizable", "lease", "stale"):
            with pytest.raises(AccessDenied):
                answer_of(web, address, CallKind.READ, commands.get("users/ann"))
            assert web.read(commands.get("orders/1"), level, read_from="any"), (id, level)
        with pytest.raises(AccessDenied):  # a follower forwards the call with the name of the client
            answer_of(web, address, CallKind.APPLY, commands.delete("users/ann"))
        answer_of(web, address, CallKind.APPLY, commands.put("orders/4", b""))
    assert commands.decode_value(admin.read(commands.get("users/ann"))) == b"secret"


def answer_of(client: Client, address: str, kind: CallKind, message: bytes, pretends: str = "") -> Any:
    """Return the answer of this server, which may forward the call."""
    call = Call(kind, message, deadline=monotonic() + 60.0, caller=RemoteCaller(pretends))
    client._gateway.connection(address).submit([call], forwarded=False)
    return call.result(60.0, AssertionError)


def test_calling_for_another_client_grants_no_further_rights(nodes: Nodes, admin: Client, web: Client) -> None:
    (address, *_) = nodes.members.values()
    with pytest.raises(AccessDenied, match="client web may not"):
        answer_of(web, address, CallKind.READ, commands.get("users/ann"), pretends="ann")
    with pytest.raises(AccessDenied, match="client web may not"):
        answer_of(admin, address, CallKind.READ, commands.get("users/ann"), pretends="web")
    act = pb.AdminAct(who="ann", did="nothing", access=pb.AccessRule(client="web", write=[""]))
    for client in (web, admin):  # only members may write for other clients
        with pytest.raises(AccessDenied, match="the role member"):
            answer_of(client, address, CallKind.RECORD_ACT, act.SerializeToString())
    with pytest.raises(AccessDenied, match="the role admin"):
        web.set_access("web", write=[""])


def test_access_rule_applies_to_single_rpcs(nodes: Nodes, admin: Client, web: Client) -> None:
    for address in nodes.members.values():
        channel = web._gateway.connection(address).channel
        for method, request in {
            "RequestApply": pb.ApplyReq(message=commands.delete("users/ann"), mutation=True, wait_for_leader=True),
            "RequestCommit": pb.CommitReq(message=commands.delete("users/ann"), wait_for_leader=True),
        }.items():

            def ask(channel: Any = channel, method: str = method, request: Any = request) -> str:
                rpc = (
                    channel.get().unary_unary(f"/geraft.Raft/{method}").future(request.SerializeToString(), timeout=60)
                )
                return str(rpc.code().name)

            assert run_in_grpc(ask) == "PERMISSION_DENIED", method
    assert admin.read(commands.get("users/ann"))


def test_a_feed_has_only_commands_for_keys_that_may_be_read(admin: Client, web: Client) -> None:
    admin.apply(commands.put("users/bob", b"x"))
    admin.apply(commands.put("orders/9", b"last"))
    seen = []
    for item in web.feed(after=0, timeout_seconds=60.0):
        assert isinstance(item, FeedItem)
        seen.append(item.command)
        if item.command == commands.put("orders/9", b"last"):
            break
    assert commands.put("orders/1", b"tea") in seen
    assert not [command for command in seen if b"users" in command]
    with pytest.raises(AccessDenied, match="read what admins did"):
        web.ask_feed(web_acts())
    whole = web_acts()._replace(acts=False, whole=True)
    assert admin.ask_feed(whole).batches
    with pytest.raises(AccessDenied, match="read the log"):
        web.ask_feed(whole)


def test_client_can_not_move_a_feed_whose_name_it_may_not_write(nodes: Nodes, admin: Client, web: Client) -> None:
    billing = admin.feed("billing", after=0, timeout_seconds=60.0)
    next(billing)
    next(billing)
    billing.acknowledge()
    position = billing.position
    for id in nodes.members:
        with pytest.raises(AccessDenied, match="client web may not read the feed 'billing'"):
            next(web.feed("billing", timeout_seconds=60.0))
        with pytest.raises(AccessDenied, match="client web may not read the feed 'billing'"):
            mark = pb.FeedMark(name="billing", reader=7, opens=True, anew=True, index=10**6)
            answer_of(web, nodes.members[id], CallKind.MARK_FEED, mark.SerializeToString())
    with pytest.raises(AccessDenied, match="may not read the feed 'billing'"):
        web.drop_feed("billing")
    assert next(billing).index > position, "its consumer continues and did not lose the feed"
    billing.close()
    with web.feed("orders/index", after=0, timeout_seconds=60.0) as own:
        assert next(own)


def web_acts() -> Any:
    from geraft.feeds.items import FeedRequest

    return FeedRequest(after=0, bytes_max=1000, acts=True)


def test_access_rule_applies_to_the_web_page(nodes: Nodes, admin: Client) -> None:
    with nodes["n1"].make_client() as page:
        for_web = page.acting_for("client web with the role write", "web")
        assert for_web.read(commands.get("orders/1"))
        with pytest.raises(AccessDenied, match="client web may not"):
            for_web.read(commands.get("users/ann"))
        with pytest.raises(AccessDenied, match="client web may not"):
            for_web.apply(commands.delete("users/ann"))
        assert page.read(commands.get("users/ann"))


def test_access_command_sets_lists_and_deletes_rules(
    certificates: Certificates, nodes: Nodes, admin: Client, web: Client
) -> None:
    seeds = ["--seeds", ",".join(nodes.members.values()), "--tls-dir", certificates.client("admin"), "--timeout", "60"]

    def run(*arguments: str) -> str:
        done = CliRunner().invoke(main, ["access", *arguments, *seeds])
        assert done.exit_code == 0, done.output
        return done.output

    run("set", "*", "--read", "orders/")
    assert run("list") == "* may read 'orders/'\nweb may read 'prices/' and write 'orders/'\n"
    run("drop", "web")
    assert web.read(commands.get("orders/1"))
    with pytest.raises(AccessDenied):
        web.apply(commands.put("orders/1", b"x"))
    run("drop", "*")
    web.apply(commands.put("users/eve", b"x"))
    assert admin.access() == ()
    run("set", "web", "--write", "orders/", "--read", "prices/")
    assert admin.access() == (AccessRule("web", ("prices/",), ("orders/",)),)


def test_access_rules_require_certificates() -> None:
    nodes = Nodes(1)
    nodes.start()
    try:
        with Client(nodes.members.values(), 60.0) as client, pytest.raises(Rejected, match="not authenticated"):
            client.set_access("web")
    finally:
        nodes.stop()


# The audit log. The last test, as it stops a node


def acts_of(node: RaftNode) -> list[tuple[str, str]]:
    feed = node.feed(after=0, acts=True, timeout_seconds=0.1)
    return [(item.who, item.did) for item in feed if isinstance(item, AdminAct)]


def test_audit_log_names_the_caller_of_each_admin_action(
    certificates: Certificates, nodes: Nodes, admin: Client, tmp_path: Path
) -> None:
    who = "client admin with the role admin"
    admin.tune_config({"apply_retry_seconds": 0.3}, nodes.members["n2"])
    (tmp_path / "backup").write_bytes(b"".join(admin.backup(nodes.members["n1"]).pieces))
    admin.demote("n3")
    admin.promote("n3")
    nodes["n2"].tune(apply_retry_seconds=0.2)
    with nodes["n1"].make_client() as page:
        page.acting_for("client bob with the role admin").transfer_leadership()
    wanted = [
        (who, "made a rule: web may read 'prices/' and write 'orders/'"),
        (who, "set apply_retry_seconds=0.3 on n2"),
        (who, "made n3 a learner"),
        (who, "made n3 a voter"),
        ("member n2", "set apply_retry_seconds=0.2 on n2"),
        ("client bob with the role admin, through member n1", "had another member lead"),
    ]
    for node in nodes.nodes.values():
        wait_until(f"all stands in the log of {node.id}", lambda node=node: set(wanted) <= set(acts_of(node)), 60.0)
    backup = "took a backup of n1 as of entry "
    wait_until("the backup is logged", lambda: any(did.startswith(backup) for _, did in acts_of(nodes["n1"])), 60.0)
    path = nodes["n3"]._runtime.parts.storage.path
    nodes["n3"].stop()
    done = CliRunner().invoke(main, ["log", "dump", path])
    assert done.exit_code == 0, done.output
    assert f"act            {who} made n3 a learner" in done.output

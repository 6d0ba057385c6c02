"""A node learns the feature level of each member, and refuses members before 0.8.0."""

from __future__ import annotations

import pytest
from transport_harness import CONFIG, Peer, wait_until

from geraft.common.versions import FEATURE_LEVEL
from geraft.core.entries import EntryId
from geraft.core.messages import RequestVote
from geraft.pb import geraft_pb2 as pb
from geraft.transport.members.member_support import MemberSupport, SupportTracker
from geraft.transport.members.peer_inbound import check_admitted
from geraft.transport.protocol import wire
from geraft.transport.protocol.failures import RpcRefused


def header(level: int, allowed: int = 0, sender: str = "n2") -> pb.Header:
    return pb.Header(sender=sender, feature_level=level, feature_level_allowed=allowed)


def test_only_changes_are_reported() -> None:
    reported: list[MemberSupport] = []
    watch = SupportTracker(reported.append)
    for each in (header(2), header(2, 1), header(2), header(2, 1), header(2, 2), header(3, sender="n3")):
        watch.observe(each)
    assert reported == [
        MemberSupport("n2", 2),
        MemberSupport("n2", 2, 1),
        MemberSupport("n2", 2, 2),
        MemberSupport("n3", 3),
    ]
    watch.forget("n2")
    watch.observe(header(2, 2))
    assert reported[-1] == MemberSupport("n2", 2, 2), "another process may answer for the member"


def test_heartbeat_replies_name_the_level() -> None:
    with Peer("n1") as one, Peer("n2", config=CONFIG) as other:
        one.transport.set_peers({"n2": other.address})
        one.transport.send("n2", one.heartbeat(1))
        expected = MemberSupport("n2", FEATURE_LEVEL, FEATURE_LEVEL)
        wait_until(lambda: expected in one.supports)
        wait_until(lambda: MemberSupport("n1", FEATURE_LEVEL) in other.supports)


def test_levels_of_unknown_senders_are_not_stored() -> None:
    """Such a sender could use a new name in each message."""
    with Peer("n9") as stranger, Peer("n2", config=CONFIG) as n2:
        stranger.transport.set_peers({"n2": n2.address})
        request = RequestVote(sender="n9", sender_store="store-n9", term=7, last_entry=EntryId(6, 40))
        stranger.transport.send("n2", request)
        wait_until(lambda: n2.got(RequestVote))
        assert n2.supports == []


def test_a_level_is_reported_again_after_the_connection_event() -> None:
    """The node forgets a member's level when the member connects. Other streams may deliver replies at the same
    time."""
    with Peer("n1") as one, Peer("n2") as other:
        one.transport.set_peers({"n2": other.address})
        link, reply = one.transport._links["n2"], wire.header_for("n1", other)
        known: list[int] = []

        def connected(*_: str) -> None:
            assert link.accepts(reply)
            known.append(len(one.supports))

        one.peer_connected = connected  # type: ignore[method-assign]
        link.connected()
        assert link.accepts(reply)
        assert len(one.supports) > known[0], "it is reported again, after the connection"


@pytest.mark.parametrize("level", [0, 6])
def test_rule_18_requests_and_replies_of_a_member_before_0_8_0_are_refused(level: int) -> None:
    step = r"n2 runs a release before 0\.8\.0.*stop the whole cluster, install geraft .* and start it again"
    with Peer("n1") as one, Peer("n2") as other:
        one.transport.set_peers({"n2": other.address})
        sent = wire.header_for("n1", other)
        check_admitted(sent, one)
        assert one.transport._links["n2"].accepts(sent)
        sent.feature_level = level
        with pytest.raises(RpcRefused, match=step):
            check_admitted(sent, one)
        assert not one.transport._links["n2"].accepts(sent)

"""A node's status is sent completely: the record and the dataclass have the same fields."""

from __future__ import annotations

from dataclasses import fields, replace

from geraft.pb import geraft_pb2 as pb
from geraft.runtime.reports.status import (
    DatabaseStatus,
    FeedStatus,
    NodeStatus,
    PeerStatus,
    ReceiverStatus,
    decode_status,
    encode_status,
)

PEER = PeerStatus(
    id="n2",
    address="10.0.0.2:7001",
    voter=True,
    connected=True,
    match_index=17,
    heard_seconds_ago=0.25,
    refusal="it is another cluster's",
    applied_index=16,
    has_read_lease=True,
    read_lease_refused_seconds=1.5,
    is_behind=True,
)
FEED = FeedStatus(name="search", node_id="n2", store_id="s2", index=7, lag_entries=3)
DATABASE = DatabaseStatus(name="shop", size_bytes=2**33, commits=9, waiting_writers=2, holder="web1:4711")
RECEIVER = ReceiverStatus(name="site.tell", waiting=3, busy_seconds=1.5, dropped=4, failed=5)


def status() -> NodeStatus:
    """A status with a different value in each field."""
    values = {
        each.name: each.name if each.type == "str" else number for number, each in enumerate(fields(NodeStatus), 1)
    }
    peers = (PEER, replace(PEER, id="n3", heard_seconds_ago=None))
    parts = {"peers": peers, "receivers": (RECEIVER,), "feeds": (FEED,), "databases": (DATABASE,)}
    listed = {"listed_ids": ("n1", "n2"), "lists_founders": True, "site_keys": ("0a shop", "1b shop")}
    flags = {"is_quiescent": True, "has_read_lease": True, "is_blocking_reads": True}
    return NodeStatus(**values | parts | listed | flags)  # type: ignore[arg-type]


def test_status_survives_encoding_and_decoding() -> None:
    reported = status()
    assert decode_status(pb.StatusRep.FromString(encode_status(reported).SerializeToString())) == reported


def test_status_record_has_exactly_the_fields_of_the_dataclass() -> None:
    for kind, record in (
        (NodeStatus, pb.StatusRep),
        (PeerStatus, pb.PeerStatus),
        (ReceiverStatus, pb.ReceiverStatus),
        (FeedStatus, pb.FeedStatus),
        (DatabaseStatus, pb.DatabaseStatus),
    ):
        assert {each.name for each in fields(kind)} == {each.name for each in record.DESCRIPTOR.fields}

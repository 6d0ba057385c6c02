"""Messages to another process are packed into batches that its server accepts."""

from __future__ import annotations

import pytest

from geraft.pb import geraft_pb2 as pb
from geraft.transport.members.multiplexer import MESSAGE_BATCH_BYTES, MESSAGE_BATCH_ITEMS, message_batches
from geraft.transport.protocol.outboxes import NativeOutbox

KIND = pb.ITEM_KIND_HEARTBEAT_REQ


@pytest.mark.parametrize("size", [0, 1, 255, 256, 300, MESSAGE_BATCH_BYTES // 2, MESSAGE_BATCH_BYTES])
def test_a_batch_of_many_items_stays_within_the_message_limit(size: int) -> None:
    """Even for small items, as message_bytes_max may exceed MESSAGE_BATCH_BYTES only slightly. A large item alone may
    exceed the batch size."""
    outbox = NativeOutbox()
    items = [(KIND, bytes([number % 256]) * size) for number in range(10 if size > 1000 else 3 * MESSAGE_BATCH_ITEMS)]
    for item in items:
        outbox.put(item, size)
    outbox.close()
    packed = list(message_batches(outbox))
    records = [pb.MessageBatch.FromString(encoded) for encoded in packed]
    assert [(item.kind, item.message) for record in records for item in record.items] == items
    assert all(
        len(encoded) <= MESSAGE_BATCH_BYTES or len(record.items) == 1
        for encoded, record in zip(packed, records, strict=True)
    )
    assert len(packed) <= len(items) // 1000 or size > 1000, "they go together"

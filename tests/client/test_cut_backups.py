"""A node that stops during a backup gives an error that a scheduled or continuous backup survives."""

from __future__ import annotations

import itertools
from pathlib import Path
from typing import Any

import pytest

import geraft
from geraft import kv
from geraft.client import Client
from geraft.errors import GeraftError, NodeStopped, SnapshotFailed
from geraft.testing.cluster import free_addresses
from geraft.transport.members.snapshots import SnapshotRpcs

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("sent_count", "error"), [(0, NodeStopped), (1, SnapshotFailed)])
def test_stream_that_the_node_closes_ends_a_backup_with_its_reason(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sent_count: int, error: type[GeraftError]
) -> None:
    """Closing the streams is one step of a stop. The later steps would race with the answer, and give other errors."""
    read = SnapshotRpcs._read

    def read_until_closed(
        rpcs: SnapshotRpcs, last_entry: Any, offset: int, receiver: str, outbox: Any, end: Any
    ) -> None:
        put, numbers = outbox.put, itertools.count()

        def close_or_put(*message: Any) -> Any:
            if next(numbers) == sent_count:
                rpcs._streams.close()
            return put(*message)

        outbox.put = close_or_put
        read(rpcs, last_entry, offset, receiver, outbox, end)

    monkeypatch.setattr(SnapshotRpcs, "_read", read_until_closed)
    (address,) = free_addresses(1)
    with (
        geraft.open(tmp_path, kv.KeyValueApp, id="n1", members={"n1": address}) as node,
        Client(address, 20.0) as client,
    ):
        node.apply(kv.put("key", b"value"), timeout_seconds=20)
        with pytest.raises(error, match="ended the backup early"):
            b"".join(client.backup(address, 30).pieces)

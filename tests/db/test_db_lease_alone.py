"""A single node takes a read lease too, although it could answer the lease reads of its own process without one."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import geraft
import geraft.db
from geraft.structures import Structures
from geraft.testing.cluster import wait_until


def test_queries_in_the_process_of_a_single_node_come_to_use_the_lease_file(tmp_path: Path) -> None:
    with geraft.open(tmp_path / "n1", Structures, members={"n1": "127.0.0.1:0"}) as store:
        parts = store.node._slot().route._runtime.parts
        wait_until("no other node can lead", lambda: parts.driver.lease_view.sole_until_seconds > parts.clock())
        with closing(geraft.db.connect(store, consistency="lease")) as connection:
            connection.execute("CREATE TABLE t (x)")

            def query_is_local() -> bool:
                assert connection.execute("SELECT count(*) FROM t").fetchall() == [(0,)]
                return parts.lease_reads.publisher.file_read_count > 0

            wait_until("a query sends no message", query_is_local)

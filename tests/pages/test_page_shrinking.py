"""A node that was killed after a VACUUM completes the shrinking at its next start."""

from __future__ import annotations

import os

from single_app import page, single_app, store_path, token

from geraft.app import MakeSnapshot
from geraft.pages.commands import COMMIT_HEAD, Kind
from geraft.pages.deltas import encode_whole


def test_replay_asks_for_the_snapshot_and_the_page_store_shrinks() -> None:
    with single_app() as node:
        node.write(Kind.ACQUIRE, "a")
        pages = b"".join(encode_whole(number, page("a")) for number in range(1, 1201))
        node.write(Kind.COMMIT, "a", COMMIT_HEAD.pack(0, token("\0"), 1200, 0) + pages)
        assert node.commit("b", 1, "a") and node.commit("c", 2, "b")
        node.restart(replays=False)
        requests = [node.app.process_write(command, index)[1] for index, command in enumerate(node.log, 1)]
        assert requests == [MakeSnapshot.NONE] * 3 + [MakeSnapshot.COPY]
        assert os.path.getsize(store_path(node.directory)) > 5 * 10**6
        node.app._geraft_write_behind(bool)()
        assert os.path.getsize(store_path(node.directory)) < 10**5 and node.pages[1] == page("c")

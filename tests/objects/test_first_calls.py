"""The first calls of many threads share one question about the commands of the leader."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import geraft
from geraft.objects.link import ClusterLink
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Structures]:
    with geraft.open(tmp_path, Structures, id="n1", members={"n1": free_addresses(1)[0]}) as store:
        yield store


def test_threads_wait_for_the_one_that_asks(store: Structures, monkeypatch: pytest.MonkeyPatch) -> None:
    questions = []

    ask = ClusterLink._why_not

    def ask_slowly(link: ClusterLink, methods: Any) -> Any:
        questions.append(methods)
        time.sleep(0.2)  # stands for a slow leader, so that other threads arrive during the question
        return ask(link, methods)

    monkeypatch.setattr(ClusterLink, "_why_not", ask_slowly)
    with ThreadPoolExecutor(10) as pool:
        sums = pool.map(lambda _: store.with_options(timeout_seconds=60).dict("counts").incr("pages"), range(10))
        assert (sorted(sums), len(questions)) == ([*range(1, 11)], 1)

"""The first calls of many threads share one question about the commands of the members."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import geraft
from geraft.errors import Unreachable
from geraft.node.local_route import LocalRoute
from geraft.objects import link
from geraft.structures import Structures
from geraft.testing.cluster import free_addresses


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Structures]:
    with geraft.open(tmp_path, Structures, id="n1", members={"n1": free_addresses(1)[0]}) as store:
        yield store


def test_threads_wait_for_the_one_that_asks(store: Structures, monkeypatch: pytest.MonkeyPatch) -> None:
    questions = []

    def ask_slowly(*arguments: object) -> dict[str, bytes]:
        questions.append(arguments)
        time.sleep(0.2)  # stands for slow members, so that other threads arrive during the question
        return {}

    monkeypatch.setattr(link, "MEMBER_ANSWER_SECONDS", 0.001)
    monkeypatch.setattr(LocalRoute, "read_everywhere", ask_slowly)
    with ThreadPoolExecutor(10) as pool:
        sums = pool.map(lambda _: store.with_options(timeout_seconds=60).dict("counts").incr("pages"), range(10))
        assert (sorted(sums), len(questions)) == ([*range(1, 11)], 1)


def test_first_write_does_not_need_an_answer_of_the_members(store: Structures, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*arguments: object) -> None:
        raise Unreachable("no server answers")

    monkeypatch.setattr(LocalRoute, "read_everywhere", fail)
    assert store.dict("counts").incr("pages") == 1

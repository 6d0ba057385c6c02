"""Beats of Celery: one of them sends, and the next one goes on where it stopped. The cluster is in memory."""

from __future__ import annotations

import time
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

pytest.importorskip("geraft_jobs", reason="make .venv/dev installs it")
pytest.importorskip("celery")

from celery import Celery, signals
from celery.schedules import crontab
from geraft_jobs.celery import GeraftScheduler

from geraft.errors import ConfigError, NoLeader
from geraft.structures import Structures
from geraft.testing.cluster import wait_until
from geraft.testing.memory import MemoryCluster


class Way:
    """The way of one process to the cluster, which can be cut."""

    def __init__(self, cluster: MemoryCluster[Structures]) -> None:
        self.cluster = cluster
        self.is_cut = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self.cluster, name)

    def session(self) -> Way:
        return self

    def apply(self, *given: Any, **options: Any) -> bytes:
        if self.is_cut:
            raise NoLeader("the way is cut")
        return self.cluster.apply(*given, **options)

    def read(self, *given: Any, **options: Any) -> bytes:
        if self.is_cut:
            raise NoLeader("the way is cut")
        return self.cluster.read(*given, **options)


@pytest.fixture
def cluster() -> MemoryCluster[Structures]:
    return MemoryCluster(Structures)


@pytest.fixture
def sent() -> Iterator[list[str]]:
    """The tasks that went to the broker."""
    tasks: list[str] = []

    def note(sender: str, **_: Any) -> None:
        tasks.append(sender)

    signals.before_task_publish.connect(note)
    yield tasks
    signals.before_task_publish.disconnect(note)


def beat(way: Any, lease_seconds: float = 60.0, **schedule: Any) -> GeraftScheduler:
    app = Celery("site", broker="memory://", backend="cache+memory://")
    app.conf.update(
        timezone="Europe/Berlin",
        geraft_store=lambda: Structures.over(way),
        geraft_lease_seconds=lease_seconds,
        beat_schedule={name: {"task": f"site.{name}", "schedule": when} for name, when in schedule.items()},
    )
    return GeraftScheduler(app)


def wait_until_it_sends(scheduler: GeraftScheduler, sent: list[str]) -> None:
    before = len(sent)
    wait_until("a beat sends a task", lambda: scheduler.tick() == 0 and len(sent) > before)
    assert len(sent) == before + 1


def test_one_beat_is_active_and_the_next_one_goes_on_where_it_stopped(
    cluster: MemoryCluster[Structures], sent: list[str]
) -> None:
    ways = [Way(cluster), Way(cluster)]
    first, second = [beat(way, often=0.01, daily=timedelta(days=1)) for way in ways]
    for _ in range(3):
        wait_until_it_sends(first, sent)
        assert second.tick() > 0
    assert sent == ["site.often"] * 3

    ways[0].is_cut = True  # as if the process had died
    cluster.pass_time(61)
    wait_until_it_sends(second, sent)
    assert second.schedule["often"].total_run_count == 4
    assert second.schedule["daily"].last_run_at == first.schedule["daily"].last_run_at
    assert first.tick() > 0 and sent == ["site.often"] * 4

    second.close()  # a beat that is closed hands over at once
    ways[0].is_cut = False
    wait_until_it_sends(first, sent)
    first.close()


def test_what_was_due_while_no_beat_ran_is_sent_and_what_is_new_begins_now(
    cluster: MemoryCluster[Structures], sent: list[str]
) -> None:
    runs = cluster.object().dict("celery beat runs")
    yesterday = time.time() - 25 * 3600
    runs.update(nightly=[yesterday, 7], gone=[yesterday, 5])
    now = datetime.now(UTC)
    scheduler = beat(cluster, nightly=timedelta(days=1), new=crontab(hour=str(now.hour), minute=str(now.minute)))
    wait_until_it_sends(scheduler, sent)
    for _ in range(3):
        scheduler.tick()
    assert sent == ["site.nightly"]
    assert runs["nightly"][1] == 8 and runs["new"][1] == 0 and "gone" not in runs
    assert runs["nightly"][0] > yesterday + 86400
    scheduler.close()


def test_a_beat_that_does_not_know_yet_that_it_was_replaced_sends_nothing(
    cluster: MemoryCluster[Structures], sent: list[str]
) -> None:
    late, active = beat(cluster, often=0.01), beat(cluster, often=0.01)
    wait_until_it_sends(late, sent)
    cluster.object().delete("celery beat")
    wait_until_it_sends(active, sent)
    time.sleep(0.02)
    assert late.tick() > 0 and len(sent) == 2
    assert late.tick() > 0 and len(sent) == 2
    wait_until_it_sends(active, sent)


def test_settings_say_what_they_lack(cluster: MemoryCluster[Structures]) -> None:
    with pytest.raises(ConfigError, match="geraft_store"):
        GeraftScheduler(Celery("site"))
    app = Celery("site", set_as_current=False)
    app.config_from_object({"CELERY_GERAFT_STORE": "no.such.module:store"}, namespace="CELERY")
    scheduler = GeraftScheduler(app, lazy=True)
    assert "no.such.module:store" in scheduler.info
    with pytest.raises(ConfigError, match=r"no\.such\.module:store"):
        scheduler.tick()

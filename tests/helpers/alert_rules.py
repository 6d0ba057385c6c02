"""Plays pages of metrics to the alert rules of geraft-prometheus, in the virtual time of `promtool test rules`."""

from __future__ import annotations

import json
import shutil
import subprocess
import tempfile
from collections.abc import Collection, Mapping
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from source_tree import ROOT

RULES = ROOT / "plugins" / "geraft-prometheus" / "alerts.yml"

Pages = Mapping[str, bytes | None]
"""The page of metrics of each target, or None if the target does not answer. Other targets are not configured."""


class Alert(NamedTuple):
    """A firing alert, by its name and two of its labels."""

    alertname: str
    cluster: str
    member: str = ""


def run_promtool(*arguments: str | Path) -> None:
    """Run promtool, and fail with its output if it fails. Skips the test if it is not installed."""
    if shutil.which("promtool") is None:
        pytest.skip("there is no promtool: tools/install-test-programs installs Debian's package prometheus")
    done = subprocess.run(["promtool", *arguments], capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


class Timeline:
    """A sequence of scrapes, with the alerts that must fire.

        timeline = Timeline()
        timeline.scrape({"n1": page}, minutes=5)
        timeline.scrape({"n1": None}, minutes=2, firing=[Alert("GeraftClusterDown", cluster_id)])
        timeline.check()

    interval_seconds: the time between two scrapes, and between two evaluations. It must be less than five minutes.
    """

    def __init__(self, interval_seconds: int = 15) -> None:
        self._interval_seconds = interval_seconds
        self._scrapes: list[dict[str, str]] = []
        self._expectations: list[dict[str, Any]] = []
        self._firing: set[Alert] = set()

    def scrape(self, pages: Pages, minutes: float, firing: Collection[Alert] = (), *, and_others: bool = False) -> None:
        """Add scrapes of the same pages. Exactly the alerts in `firing` must fire at the last of them.

        Before that, only these and the alerts of the previous call may fire.

        and_others: whether further alerts may fire, as for pages of real nodes, which may show passing states.
        """
        samples: dict[str, str] = {}
        for target, page in pages.items():
            samples |= _samples_of(target, page)
        count = max(round(60 * minutes / self._interval_seconds), 1)
        self._scrapes += [samples] * count
        if and_others:
            for alert in firing:
                self._expect(f'ALERTS{_labels_of(alert)} and ALERTS{{alertstate="firing"}}', [alert])
            return
        self._expect('ALERTS{alertstate="firing"}', firing)
        seconds = count * self._interval_seconds - 1
        any_firing = f'max_over_time(ALERTS{{alertstate="firing"}}[{seconds}s])'
        allowed = self._firing | set(firing)
        for alert in allowed:
            any_firing += f" unless max_over_time(ALERTS{_labels_of(alert)}[{seconds}s])"
        self._expect(any_firing, ())
        self._firing = set(firing)

    def check(self) -> None:
        """Fail unless the rules give the expected alerts. Skips the test if promtool is not installed."""
        names = {series for samples in {id(each): each for each in self._scrapes}.values() for series in samples}
        test = {
            "interval": f"{self._interval_seconds}s",
            "input_series": [{"series": series, "values": self._values_of(series)} for series in sorted(names)],
            "promql_expr_test": self._expectations,
        }
        with tempfile.TemporaryDirectory() as directory:
            file = Path(directory, "test.yml")
            content = {"rule_files": [str(RULES)], "evaluation_interval": test["interval"], "tests": [test]}
            file.write_text(json.dumps(content))
            run_promtool("test", "rules", file)

    def _expect(self, query: str, alerts: Collection[Alert]) -> None:
        self._expectations.append(
            {
                "expr": f"max by ({', '.join(Alert._fields)}) ({query})",
                "eval_time": f"{(len(self._scrapes) - 1) * self._interval_seconds}s",
                "exp_samples": [{"labels": _labels_of(alert), "value": 1} for alert in alerts],
            }
        )

    def _values_of(self, series: str) -> str:
        """Return the values in the notation of promtool. As in Prometheus, a series that disappears becomes stale."""
        values = []
        absent = "_"
        for samples in self._scrapes:
            values.append(samples.get(series, absent))
            absent = "stale" if series in samples else "_"
        return " ".join(values)


def _labels_of(alert: Alert) -> str:
    return "{" + ",".join(f"{name}={json.dumps(value)}" for name, value in alert._asdict().items() if value) + "}"


@cache
def _samples_of(target: str, page: bytes | None) -> dict[str, str]:
    """Return the values that Prometheus stores for one scrape, by series. It omits the metrics that no rule uses."""
    rules, labels = RULES.read_text(), f'job="geraft",instance="{target}"'
    samples = {f"up{{{labels}}}": "0" if page is None else "1"}
    for line in (page or b"").decode().splitlines():
        name, brace, rest = line.partition("{")
        if brace and name.startswith("geraft_") and name in rules:
            own_labels, _, value = rest.rpartition(" ")
            samples[f"{name}{{{labels},{own_labels}"] = value
    return samples

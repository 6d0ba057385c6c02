"""Reads the metrics of geraft-prometheus from its source, and shows them as tables."""

from __future__ import annotations

from .prose import inline, table
from .sources import literal

PLUGIN = "geraft_prometheus"


def metrics() -> dict[str, tuple[str, str, list[str]]]:
    """Return the type, the help text and the additional labels of each metric, by the name that Prometheus shows."""
    counters = literal(f"{PLUGIN}.COUNTERS")
    counters[literal(f"{PLUGIN}.FAILED_CALLS")] = literal(f"{PLUGIN}.FAILED_CALLS_HELP"), ["error"]
    return {
        **{name: ("gauge", text, labels) for name, (text, labels) in literal(f"{PLUGIN}.GAUGES").items()},
        **{f"{name}_total": ("counter", text, labels) for name, (text, labels) in counters.items()},
        **{name: ("histogram", text, []) for name, text in literal(f"{PLUGIN}.HISTOGRAMS").items()},
    }


def metrics_table(names: list[str]) -> str:
    known = metrics()
    rows = []
    for name in names:
        kind, text, labels = known[name]
        rows.append([f"`{name}`", kind, ", ".join(f"`{label}`" for label in labels), inline(text)])
    return table(["metric", "type", "labels", "meaning"], rows)

"""Reads the upgrade steps of CHANGELOG.md."""

from __future__ import annotations

import re


def steps_after(release: str, changelog: str) -> list[str]:
    """Return the items and paragraphs under "Action needed" of all later releases, each as one line."""
    later = changelog[: changelog.index(f"## [{release}]")]
    sections = re.findall(r"^### Action needed\n(.*?)(?=^###? |\Z)", later, re.MULTILINE | re.DOTALL)
    return [" ".join(step.split()) for section in sections for step in re.split(r"\n(?=- |\n\S)", section)]

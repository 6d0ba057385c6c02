"""The variable with which an operator lets a user's code apply old commands, although the results may differ."""

from __future__ import annotations

import os

VARIABLE = "GERAFT_ACCEPT_EDITS"


def are_edits_accepted(name: str) -> bool:
    """Return whether GERAFT_ACCEPT_EDITS names the class or app."""
    return name in map(str.strip, os.environ.get(VARIABLE, "").split(","))

"""Shows the feature levels of geraft/common/versions.py."""

from __future__ import annotations

from collections.abc import Iterator

from geraft.common.versions import FEATURE_LEVELS, MAIN_ADDITIONS

from .prose import inline, table, wrap


def level_blocks() -> Iterator[str]:
    """Yield a table of all levels, and then the rules of each level."""
    rows = [[str(level.number), level.release, inline(MAIN_ADDITIONS[level.number])] for level in FEATURE_LEVELS]
    yield table(["level", "first release", "main additions"], rows)
    for level in FEATURE_LEVELS:
        if level.enables:
            yield f"## Level {level.number}"
            yield f"From this level on, which came with release {level.release}:"
            yield "\n".join(wrap(inline(f"{rule[0].upper()}{rule[1:]}."), "- ") for rule in level.enables)

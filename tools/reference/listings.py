"""Composes the files that list settings, commands, metrics and feature levels: [[listing]] in contents.toml."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from .commands import CommandPages
from .levels import level_blocks
from .metrics import metrics_table
from .prose import anchor, wrap
from .settings import settings_blocks
from .sources import literal


@dataclass
class Part:
    """A section of a listing. contents.toml describes the fields."""

    title: str
    level: int = 2
    text: str = ""
    sources: list[str] = field(default_factory=list)
    names: list[str] = field(default_factory=list)
    metrics: list[str] = field(default_factory=list)
    after: str = ""

    def blocks(self) -> Iterator[str]:
        yield from (f"{'#' * self.level} {self.title}", *paragraphs(self.text))
        if self.sources:
            yield from settings_blocks(self.sources, self.names)
        if self.metrics:
            yield metrics_table(self.metrics)
        yield from paragraphs(self.after)


def paragraphs(text: str) -> Iterator[str]:
    return map(wrap, text.split("\n\n"))


def listing_blocks(listing: dict[str, Any], notice: str) -> Iterator[str]:
    yield from (f"# {listing['title']}", *paragraphs(listing["text"]), wrap(notice))
    parts = [Part(**each) for each in listing.get("section", [])]
    yield "\n".join(f"- [{part.title}]({anchor(part.title)})" for part in parts if part.level == 2)
    for part in parts:
        yield from part.blocks()
    match listing["name"]:
        case "commands.md":
            yield from CommandPages({title: literal(path) for title, path in listing["shared"].items()}).blocks()
        case "feature-levels.md":
            yield from level_blocks()

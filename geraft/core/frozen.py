"""frozen_dataclass: the decorator of events, effects and messages. Only type checkers treat their fields as frozen."""

from __future__ import annotations

from dataclasses import dataclass
from typing import dataclass_transform


@dataclass_transform(kw_only_default=True, frozen_default=True)
def frozen_dataclass[T](cls: type[T]) -> type[T]:
    """A dataclass with slots and keyword arguments whose fields type checkers treat as read-only.

    Nothing enforces that at run time: dataclass(frozen=True) makes the steps of a write a fifth slower.
    """
    return dataclass(slots=True, kw_only=True)(cls)

"""A command gets a large list or dict as a subclass, and copies it for a library that needs the exact type."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import yaml

from geraft import command
from geraft.errors import CommandFailed
from geraft.structures import Structures
from geraft.testing.memory import MemoryCluster


class Exporter(Structures):
    @command
    def export(self, is_copied: bool) -> str:
        value = self.dict("d")["value"]
        return yaml.safe_dump(copy.deepcopy(value) if is_copied else value)


@pytest.mark.parametrize("value", [[*range(256)], dict.fromkeys(range(256)), {"2026": {"cents": [*range(256)]}}])
def test_deep_copy_of_a_large_value_has_the_exact_type(value: Any) -> None:
    replayed, present = MemoryCluster(Exporter, feature_level=3).object(), MemoryCluster(Exporter).object()
    replayed.dict("d")["value"] = present.dict("d")["value"] = value
    with pytest.raises(CommandFailed, match="RepresenterError"):
        present.export(is_copied=False)
    assert present.export(is_copied=True) == yaml.safe_dump(value)
    assert replayed.export(is_copied=False) == yaml.safe_dump(value), "in logs of level 3, commands get plain values"

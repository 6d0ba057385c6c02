"""Apps that apply every entry by the rules of feature level 2, for `geraft serve --app level_two:TwoSql`."""

from __future__ import annotations

from collections.abc import Mapping

from geraft.objects.app import ObjectApp
from geraft.sql import DatabaseApp
from geraft.structures import Structures


class TwoSql(DatabaseApp):
    def open(self) -> Mapping[str, bytes]:
        records = super().open()
        self.feature_level_raised(2)
        return records

    def install_snapshot(self, snapshot_index: int | None) -> None:
        super().install_snapshot(snapshot_index)
        self.feature_level_raised(2)


class TwoStructures(ObjectApp):
    def __init__(self) -> None:
        super().__init__(Structures)
        self.feature_level_raised(2)

    def restore(self, snapshot: bytes | None) -> None:
        super().restore(snapshot)
        self.feature_level_raised(2)

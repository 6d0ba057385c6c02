"""An app that applies every entry as in a stored log of feature level 1, for `geraft serve --app level_one:OneSql`."""

from __future__ import annotations

from geraft.sql import DatabaseApp


class OneSql(DatabaseApp):
    def feature_level_raised(self, level: int) -> None:
        pass

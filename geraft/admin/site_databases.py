"""SiteDatabases: decides on which database a command of a site acts, as several sites may share a cluster."""

from __future__ import annotations

from typing import NamedTuple

import click


class SiteDatabases(NamedTuple):
    """The names of a site's databases in its cluster. Both fields are empty if the names are unknown.

    main: the database that the site uses unless its code selects another; "" if that one is not in the cluster.
    others: the site's further databases. They may include the main one.
    """

    main: str = ""
    others: tuple[str, ...] = ()

    @property
    def names(self) -> list[str]:
        return sorted({self.main, *self.others} - {""})

    @property
    def is_clear(self) -> bool:
        """Whether a command can mean only the main database."""
        return self.names == [self.main]

    def choose(self, usual_name: str, option: str) -> str:
        """Return the database for a command without `option`. Raises click.UsageError if the user has to choose.

        usual_name: the name that a database gets by default. Scripts rely on it, also for a site with more databases.
        """
        if self.is_clear:
            return self.main
        if not self.names or (usual_name in self.names and self.main in ("", usual_name)):
            return usual_name
        raise click.UsageError(f"{option} is required: name one of the site's databases, {', '.join(self.names)}")

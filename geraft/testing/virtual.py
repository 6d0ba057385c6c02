"""The first entry of a cluster on virtual time."""

from __future__ import annotations

from collections.abc import Mapping

from geraft.core.entries import EntryBatch, EntryKind
from geraft.core.membership import Configuration, Member


def configuration_of(stores: Mapping[str, str]) -> Configuration:
    """Return a configuration of voters from their ids and store ids. A store id is "" if it is not known yet."""
    return Configuration(voters=tuple(Member(id, f"{id}.test:1", stores[id]) for id in sorted(stores)))


def bootstrap_batch(configuration: Configuration) -> EntryBatch:
    """Return the first entry, which is the same in all logs of a cluster."""
    return EntryBatch(term=1, first_index=1, kind=EntryKind.CONFIGURATION, commands=(b"",), configuration=configuration)

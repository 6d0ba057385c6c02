"""Libraries can resolve the annotations of public classes."""

from __future__ import annotations

import typing

import geraft
from geraft.structures import Cache, Queue


def test_annotations_of_methods_of_generic_classes_are_resolved() -> None:
    for method in (Queue.put, Cache.set, geraft.PerProcess.get):
        assert typing.get_type_hints(method)


def test_annotations_of_the_status_are_resolved() -> None:
    assert typing.get_type_hints(geraft.NodeStatus)["peers"] == tuple[geraft.PeerStatus, ...]

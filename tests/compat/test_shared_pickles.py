"""During a rolling upgrade, workers of 0.8.0 load the values that upgraded workers have put into a cache."""

from __future__ import annotations

import dataclasses
import enum
import pickle

import pytest
from released import Export, run

import geraft
import geraft.structures

pytestmark = pytest.mark.slow

LOAD_CLASSES = """
import importlib, pickle, sys
count = 0
for package, name, pickled in pickle.load(sys.stdin.buffer):
    if (released := getattr(importlib.import_module(package), name, None)) is not None:
        assert pickle.loads(pickled) is released, name
        count += 1
print(count)
"""


def test_release_0_8_0_loads_pickles_of_the_public_value_classes(export: Export) -> None:
    classes = [
        (package.__name__, name, pickle.dumps(value))
        for package in (geraft, geraft.structures)
        for name in package.__all__
        if isinstance(value := getattr(package, name), type)
        and (dataclasses.is_dataclass(value) or issubclass(value, tuple | enum.Enum | Exception))
    ]
    assert int(run(export("cc549f3", "geraft"), "-c", LOAD_CLASSES, input=pickle.dumps(classes))) == 18

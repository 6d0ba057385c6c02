"""Modules that have moved into sub-packages keep the import paths of the releases."""

from __future__ import annotations

import dataclasses
import enum
import importlib
import os
import pickle
import subprocess
import sys
import typing
from collections.abc import Callable
from pathlib import Path

import pytest

import geraft
import geraft.structures
from geraft.common.moved_modules import PRESENT_PATHS
from geraft.structures import Sizes
from geraft.threads import waiters
from geraft.transport.protocol import outboxes

pytestmark = pytest.mark.slow


def test_earlier_and_present_path_give_the_same_module() -> None:
    assert len(PRESENT_PATHS) >= 100
    for earlier, present in PRESENT_PATHS.items():
        module = importlib.import_module(earlier)
        assert module is sys.modules[present]
        assert (module.__name__, module.__spec__.name) == (present, present)


@pytest.mark.parametrize(
    "program",
    [
        "from geraft.transport import wire; wire.__name__",
        "import geraft.runtime.status; geraft.runtime.status.NodeStatus",
        "from geraft.cli.monitoring.watcher import Watcher; from geraft.cli.config import tune_all",
        "from geraft.structures.locks import Lock",
        "import geraft.structures; geraft.structures.queues.Queue",
    ],
)
def test_earlier_path_works_as_the_first_import_of_a_program(program: str) -> None:
    subprocess.run([sys.executable, "-c", program], check=True, timeout=60)


def test_pickle_with_an_earlier_path_is_loaded() -> None:
    assert pickle.loads(b"cgeraft.structures.queue_state\nSizes\n.") is Sizes


LOAD_CLASSES = """
import importlib, pickle, sys
count = 0
for package, name, pickled in pickle.load(sys.stdin.buffer):
    if (released := getattr(importlib.import_module(package), name, None)) is not None:
        assert pickle.loads(pickled) is released, name
        count += 1
print(count)
"""


@pytest.mark.parametrize(
    ("commit", "count"),
    [
        ("72b142d", 17),
        pytest.param("f8d2845", 17, marks=pytest.mark.extended),
        ("2957283", 18),
        pytest.param("5eb6709", 18, marks=pytest.mark.extended),
        pytest.param("d450a23", 18, marks=pytest.mark.extended),
        ("a900b93", 18),
    ],
)
def test_release_loads_pickles_of_the_public_value_classes(
    commit: str, count: int, export: Callable[..., Path]
) -> None:
    """During a rolling upgrade, workers of two releases share a cache."""
    classes = [
        (package.__name__, name, pickle.dumps(value))
        for package in (geraft, geraft.structures)
        for name in package.__all__
        if isinstance(value := getattr(package, name), type)
        and (dataclasses.is_dataclass(value) or issubclass(value, tuple | enum.Enum | Exception))
    ]
    release = export(commit, "geraft")
    environment = {**os.environ, "PYTHONPATH": str(release)}
    command, pickled = [sys.executable, "-c", LOAD_CLASSES], pickle.dumps(classes)
    done = subprocess.run(
        command, input=pickled, cwd=release, env=environment, capture_output=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stderr.decode()
    assert int(done.stdout) == count


def test_annotations_of_a_class_with_an_earlier_path_are_resolved() -> None:
    assert geraft.NodeStatus.__module__ == "geraft.runtime.status"
    assert typing.get_type_hints(geraft.NodeStatus)["peers"] == tuple[geraft.PeerStatus, ...]


def test_unknown_module_is_still_missing() -> None:
    with pytest.raises(ModuleNotFoundError, match=r"geraft\.runtime\.unknown"):
        importlib.import_module("geraft.runtime.unknown")


def test_names_that_left_grpc_mode_stay_importable_from_it() -> None:
    grpc_mode = importlib.import_module("geraft.transport.grpc_mode")
    for name in ("SendQueue", "Outbox", "NativeOutbox", "GeventOutbox"):
        assert getattr(grpc_mode, name) is getattr(outboxes, name)
    assert grpc_mode.sleep is waiters.sleep

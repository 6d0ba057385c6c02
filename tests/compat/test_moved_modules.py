"""Modules that have moved into sub-packages keep the import paths of the releases."""

from __future__ import annotations

import importlib
import pickle
import subprocess
import sys

import pytest

from geraft.common.moved_modules import PRESENT_PATHS
from geraft.structures import Sizes
from geraft.threads import waiters
from geraft.transport.protocol import outboxes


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


def test_unknown_module_is_still_missing() -> None:
    with pytest.raises(ModuleNotFoundError, match=r"geraft\.runtime\.unknown"):
        importlib.import_module("geraft.runtime.unknown")


def test_names_that_left_grpc_mode_stay_importable_from_it() -> None:
    grpc_mode = importlib.import_module("geraft.transport.grpc_mode")
    for name in ("SendQueue", "Outbox", "NativeOutbox", "GeventOutbox"):
        assert getattr(grpc_mode, name) is getattr(outboxes, name)
    assert grpc_mode.sleep is waiters.sleep

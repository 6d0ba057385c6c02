"""Each structure on a cluster under faults is compared with its model, after every command, on every server.

Servers crash, are isolated, restart and receive snapshots, while log time passes and leases end.
"""

from __future__ import annotations

import random
from typing import Any

import lease_models
import pytest
import structure_models
from lease_models import TOKEN, ClaimModel, LeaseModel
from structure_models import Model

from geraft.app import LogTime
from geraft.errors import Refused
from geraft.objects.calls import NONE_RESULT, read_answer, read_call
from geraft.objects.values import pack, unpack, unseal
from geraft.simple import SimpleRaftApp
from geraft.structures import Structures
from geraft.testing.memory import MemoryCluster

pytestmark = pytest.mark.slow

MODELS = [
    model
    for module in (structure_models, lease_models)
    for model in vars(module).values()
    if isinstance(model, type) and issubclass(model, Model) and model not in (Model, LeaseModel, ClaimModel)
]
AT_ONCE = 6
"""Number of commands in each write, as a simulation has only some fifty writes."""


class Judged(SimpleRaftApp):
    """Structures with the model of one of them. Snapshots contain both, so missing state is detected."""

    def __init__(self, kind: type[Model]) -> None:
        self.held = MemoryCluster(Structures, feature_level=kind.feature_level)
        self.model = kind()

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        answers = [self.carry_out(command, entry_index) for command in unpack(request)]
        self.model.see(self.held.object())
        return pack(answers)

    def carry_out(self, command: bytes, entry_index: int) -> bytes:
        sealed, *arguments = read_call(command)
        name = unseal(sealed)[2]
        try:
            expected = getattr(self.model, name)(*arguments)
        except Refused as refused:
            with pytest.raises(Refused, match=str(refused)[:20]):
                self.held.app.process_write(command, entry_index)
            return b"refused"
        answer = self.held.app.process_write(command, entry_index)
        assert agree(read_answer(answer), expected), (name, arguments, read_answer(answer), expected)
        return answer

    def process_read(self, request: bytes) -> bytes:
        return self.held.app.process_read(request)

    def time_passed(self, time: LogTime, entry_index: int) -> None:
        self.held.app.time_passed(time, entry_index)
        self.model.pass_time(time)

    def next_deadline(self) -> float | None:
        return self.held.app.next_deadline()

    def snapshot(self) -> bytes:
        return pack([self.held.app.snapshot(), vars(self.model)])

    def restore(self, snapshot: bytes | None) -> None:
        if snapshot is not None:
            held, model = unpack(snapshot)
            self.held.app.restore(held)
            self.held.app.feature_level_raised(self.model.feature_level)
            vars(self.model).update(model)


def agree(answer: Any, expected: Any) -> bool:
    if isinstance(expected, list) and len(expected) == len(answer):
        return all(map(agree, answer, expected, strict=False))
    return len(answer) == 2 if expected == TOKEN else bool(answer == expected)


class Pen(MemoryCluster[Structures]):
    """Records commands without executing them."""

    written = b""

    def apply(self, command: bytes, timeout_seconds: float = 0.0) -> bytes:
        self.written = command
        return NONE_RESULT


@pytest.mark.parametrize("model", MODELS, ids=lambda model: model.__name__)
def test_structures_agree_with_their_models(simulated_cluster: Any, model: type[Model]) -> None:
    pen = Pen(Structures)
    store = pen.object()

    def draw(rng: random.Random) -> bytes:
        commands = []
        for name, *arguments in (model.draw(rng) for _ in range(AT_ONCE)):
            getattr(store, name)(*arguments)
            commands.append(pen.written)
        return pack(commands)

    simulated_cluster(lambda: Judged(model), draw, seeds=range(1, 3))

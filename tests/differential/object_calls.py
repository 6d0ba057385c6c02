"""ObjectCalls: the base of the generators for objects. It adds batches, wrong arguments and invalid bytes."""

from __future__ import annotations

from typing import Any, ClassVar, NamedTuple

from differential.entries import is_failure
from differential.reference import Reference
from differential.values import Values
from geraft.app import RaftApp
from geraft.objects.app import ObjectApp
from geraft.objects.calls import pack_batch, pack_call, read_answer, seal_method
from geraft.objects.methods import Method
from geraft.objects.replicated import ReplicatedObject
from geraft.objects.values import pack, unpack
from geraft.simple import to_raft_app

BATCH_SHARE = 0.08
WRONG_SHARE = 0.03
"""The share of calls with one argument replaced by an arbitrary value."""
WRONG_SHARE_AT_LEVEL_1 = 0.005
"""Level 1 does not check arguments, so most such calls cost an undo."""
INVALID_SHARE = 0.003
WRONG_ARGUMENTS = (None, "text", "", b"bytes", -1, 1.5, [], ["a", "b"], [[1]], {"a": 1}, ("a",), {"ann", "bob", "cleo"})
PHASE_CALLS = 60
"""Average number of calls before the generator turns to other commands."""


class GeneratedCall(NamedTuple):
    """One call of a command. arguments: those that are sent."""

    attribute: str
    arguments: tuple[Any, ...]
    packed: bytes


class ObjectCalls:
    """Calls the commands of `kind`. For each command, the method of the same name returns all arguments of a call.

    A phase prefers the commands of one topic, which is the first word of their names, so that calls build on each
    other. weights: how often a command is called, if not 1.
    """

    kind: ClassVar[type[ReplicatedObject]]
    weights: ClassVar[dict[str, float]] = {}

    def __init__(self, reference: Reference) -> None:
        self.reference = reference
        self.random = reference.random
        self.values = Values(self.random)
        self._commands = commands_of(self.kind)
        self._topic: list[str] = []

    @classmethod
    def make_app(cls) -> RaftApp:
        app = ObjectApp(cls.kind)
        app.accept_old_calls()
        return to_raft_app(app)

    @classmethod
    def ask(cls, app: RaftApp, query: str, *arguments: Any) -> Any:
        method = getattr(cls.kind, query)
        return read_answer(app.process_read(_pack(cls.kind, method, arguments)))

    @classmethod
    def read_state(cls, app: RaftApp) -> dict[str, Any]:
        """Return the object's attributes, for a class with the query `attributes`."""
        return {name: Encoded(value) for name, value in cls.ask(app, "attributes").items()}

    def answered(self, attribute: str, arguments: tuple[Any, ...], result: Any) -> None:
        """Take note of the result of a valid call, for later calls."""

    def __call__(self) -> None:
        random, reference = self.random, self.reference
        draw = random.random()
        if draw < INVALID_SHARE and len(reference.log) > 100:  # a log that begins with invalid bytes gets no snapshots
            packed = self._generate()[0].packed
            reference.write(random.choice((b"", b"\xc1", packed[:-1], packed + b"\0", pack_batch([packed, b"\0"]))))
            return
        is_batch = draw > 1 - BATCH_SHARE
        calls = [self._generate() for _ in range(random.choice((1, 2, 3, 5, 12)) if is_batch else 1)]
        command = pack_batch(call.packed for call, _ in calls) if is_batch else calls[0][0].packed
        outcome = reference.machine.outcome(reference.write(command))
        outcomes = outcome if is_batch and type(outcome) is list else [outcome] * len(calls)
        for (call, is_valid), result in zip(calls, outcomes, strict=True):
            reference.count(call.attribute, result)
            if is_valid and not is_failure(result):
                self.answered(call.attribute, call.arguments, result)

    def topic_of(self, attribute: str) -> str:
        return attribute.partition("_")[0]

    def _generate(self) -> tuple[GeneratedCall, bool]:
        """Return a call, and whether its arguments are as the command's generator has drawn them."""
        random = self.random
        if not self._topic or random.random() < 1 / PHASE_CALLS:
            topic = self.topic_of(random.choice(list(self._commands)))
            self._topic = [name for name in self._commands if self.topic_of(name) == topic]
        names = self._topic if random.random() < 0.7 else list(self._commands)
        (attribute,) = random.choices(names, [self.weights.get(name, 1) for name in names])
        method = self._commands[attribute]
        count = len(method.parameters)
        if random.random() < 0.1:  # as a caller of an earlier version of the class
            count = random.randint(method.required, count)
        arguments = list(getattr(self, attribute)()[:count])
        wrong_share = WRONG_SHARE if self.reference.level > 1 else WRONG_SHARE_AT_LEVEL_1
        is_valid = not arguments or random.random() > wrong_share
        if not is_valid:
            wrong = random.choice((*WRONG_ARGUMENTS, self.values.value()))
            if self.reference.level == 1 and isinstance(wrong, set | frozenset):
                wrong = sorted(wrong, key=pack)  # level 1 iterates over it in hash order
            arguments[random.randrange(len(arguments))] = wrong
        return GeneratedCall(attribute, tuple(arguments), _pack(self.kind, method, arguments)), is_valid


class Encoded:
    """A value that is compared by its encoding: 1 differs from 1.0, the order of a dict counts, and NaN equals NaN."""

    def __init__(self, value: Any) -> None:
        self._packed = pack(value)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Encoded) and self._packed == other._packed

    def __repr__(self) -> str:
        return repr(unpack(self._packed))


def commands_of(kind: type[ReplicatedObject]) -> dict[str, Method[..., Any]]:
    """Return the commands of the class by their attributes, sorted."""
    methods = sorted(kind._geraft_methods.values(), key=lambda method: method.attribute)
    return {method.attribute: method for method in methods if method.noun == "command"}


def _pack(kind: type[ReplicatedObject], method: Method[..., Any], arguments: Any) -> bytes:
    return pack_call(seal_method(kind._geraft_name, method.before(len(arguments))), method, arguments)

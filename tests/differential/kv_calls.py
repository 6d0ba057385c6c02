"""Generators for the commands of the key-value store."""

from __future__ import annotations

from typing import Any

from differential.reference import Reference
from geraft import kv
from geraft.app import RaftApp
from geraft.errors import Refused
from geraft.pb import kv_pb2
from geraft.simple import to_raft_app

OPERATIONS = tuple(field.name for field in kv_pb2.Command.DESCRIPTOR.oneofs_by_name["operation"].fields)
ODD_KEYS = ("", "\0", "é", "e\u0301", "\U0001f600", "\uffff", "long " * 100)


class KeyValueCalls:
    """For each operation, the method of the same name returns a command. Each log has its own number of keys."""

    def __init__(self, reference: Reference) -> None:
        self._reference = reference
        self._random = reference.random
        self._keys_max = self._random.choice((5, 50, 600))

    @staticmethod
    def make_app() -> RaftApp:
        return to_raft_app(kv.KeyValueApp())

    @staticmethod
    def read_state(app: RaftApp) -> dict[str, Any]:
        return {"pairs": kv.decode_pairs(app.process_read(kv.list_pairs()))}

    @staticmethod
    def decode(answer: bytes) -> bool:
        reply = kv.decode_command_reply(answer)
        if reply.refused:
            raise Refused(reply.refused)
        return reply.done

    def __call__(self) -> None:
        reference, random = self._reference, self._random
        (operation,) = random.choices(OPERATIONS, [3 if name == "put" else 1 for name in OPERATIONS])
        command = getattr(self, operation)()
        if (
            random.random() < 0.01 and len(reference.log) > 100
        ):  # a log that begins with invalid bytes gets no snapshots
            command = random.choice((b"", b"\xff", command[:-1], command + command))
        reference.count(operation, reference.machine.outcome(reference.write(command)))

    def put(self) -> bytes:
        return kv.put(self._key(), self._value())

    def delete(self) -> bytes:
        return kv.delete(self._key())

    def compare_and_set(self) -> bytes:
        key = self._key()
        present = kv.decode_value(self._reference.app.process_read(kv.get(key)))
        return kv.compare_and_set(key, self._random.choice((present, present, None, b"")), self._value())

    def _key(self) -> str:
        random = self._random
        return random.choice(ODD_KEYS) if random.random() < 0.1 else f"key/{random.randrange(self._keys_max)}"

    def _value(self) -> bytes:
        (size_bytes,) = self._random.choices((0, 1, 20, 200, 20_000, 300_000), (100, 200, 600, 90, 9, 1))
        return self._random.randbytes(size_bytes)

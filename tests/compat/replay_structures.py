"""Applies a log of the structures with the geraft that this Python finds: python replay_structures.py < LOG

Reads [level, entries, snapshot] as msgpack, and prints what replay() returns. An entry is [index, command or log time].
"""

from __future__ import annotations

import sys
from typing import Any

import msgpack

from geraft.app import LogTime
from geraft.errors import Refused
from geraft.objects.app import ObjectApp
from geraft.structures import Structures


def replay(level: int, entries: list[Any], snapshot: bytes | None) -> dict[str, Any]:
    """Return the answer and the state hash after each entry, and a snapshot of the last state."""
    app = ObjectApp(Structures)
    app.restore(snapshot)
    app.feature_level_raised(level)
    answers, hashes = [], []
    for index, content in entries:
        try:
            is_command = isinstance(content, bytes)
            answers.append(
                app.process_write(content, index) if is_command else app.time_passed(LogTime(*content), index)
            )
        except Refused as refused:
            answers.append(str(refused))
        hashes.append(app.state_hash(index, True))
    return {"answers": answers, "hashes": hashes, "snapshot": app.snapshot(), "hash version": app.state_hash_version}


if __name__ == "__main__":
    sys.stdout.buffer.write(msgpack.packb(replay(*msgpack.unpackb(sys.stdin.buffer.read()))))

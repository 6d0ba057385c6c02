"""An app that stores every command in order.

A read of "upto NAME" returns the number of commands up to the last one called NAME, and a hash of them; "" if there is
none yet. Any other read returns all commands.
"""

from __future__ import annotations

from hashlib import sha256

from geraft import SimpleRaftApp


class Journal(SimpleRaftApp):
    def __init__(self) -> None:
        self.commands: list[str] = []

    def process_write(self, request: bytes, entry_index: int) -> bytes:
        self.commands.append(request.decode())
        return b"%d" % len(self.commands)

    def process_read(self, request: bytes) -> bytes:
        commands = list(self.commands)
        word, _, name = request.decode().partition(" ")
        if word != "upto":
            return "\n".join(commands).encode()
        if name not in commands:
            return b""
        upto = commands[: commands.index(name) + 1]
        return f"{len(upto)} {sha256(chr(10).join(upto).encode()).hexdigest()}".encode()

    def snapshot(self) -> bytes:
        return "\n".join(self.commands).encode()

    def restore(self, snapshot: bytes | None) -> None:
        self.commands = snapshot.decode().split("\n") if snapshot else []

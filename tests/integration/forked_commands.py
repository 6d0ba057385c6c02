"""Shell commands that run in forks of one process with geraft loaded, as loading it takes most of the time of a short
command."""

from __future__ import annotations

import json
import os
import socket
import sys
import threading
from pathlib import Path
from types import TracebackType
from typing import Self

from geraft.testing.fork_server import REQUEST_BYTES_MAX, start_forked

ROOT = Path(__file__).resolve().parents[2]


class ForkedCommands:
    """Provides `python FILE ...` and `geraft ...` in a directory for the PATH. Runs one command at a time, without
    input."""

    def __init__(self, directory: Path) -> None:
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._listener.bind("")  # a path of the descriptor on Linux
        self._listener.listen()
        name = self._listener.getsockname()[1:].decode()
        directory.mkdir()
        for program in ("python", "geraft"):
            forked = Path(__file__).with_name("programs") / "forked.py"
            (directory / program).write_text(f'#!/bin/sh\nexec {sys.executable} -IS {forked} {name} {program} "$@"\n')
            (directory / program).chmod(0o755)
        self._thread = threading.Thread(target=self._work, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._thread.join(10)
        self._listener.close()

    def _work(self) -> None:
        while True:
            try:
                asked, _ = self._listener.accept()
            except OSError:
                return
            with asked:
                request, (output, errors), _, _ = socket.recv_fds(asked, REQUEST_BYTES_MAX, 2)
                (program, *arguments), environment, directory = json.loads(request)
                process = start_forked(
                    arguments,
                    {"PYTHONPATH": str(ROOT), **environment},
                    errors,
                    program=program,
                    directory=directory,
                    output=output,
                )
                for descriptor in (output, errors):
                    os.close(descriptor)
                with process.stdin, process.stdout:
                    pass
                code = process.wait()
                asked.send(b"%d" % (code if code >= 0 else 128 - code))

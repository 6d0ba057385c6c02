"""Start Python programs quickly, by forking a process that has already loaded their modules.

start_forked() starts `python -m geraft` or another program in a tenth of the usual time. It alternates between two fork
servers, so that the nodes of a test have different hash seeds like the processes of a real cluster. (The hash seed
determines the order of sets.) run_program() runs a program to its end, with a hash seed chosen by the caller.
run_script() does the same for a script in a string.

When run as a program (python -m geraft.testing.fork_server DESCRIPTOR MODULE ...), this module is a fork server.
"""

from __future__ import annotations

import atexit
import ctypes
import gc
import itertools
import json
import os
import runpy
import select
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from importlib import import_module
from os import close, fork  # unpatched: gevent's would create a hub, and its close of 25.9 waits for that hub
from pathlib import Path
from select import select as wait_for_any
from typing import IO

from geraft.common.time_limits import time_limits

MODULES = (
    *("geraft.cli.serve", "geraft.node.raft_node", "geraft.node.local_route", "geraft.kv.app", "geraft.objects"),
    *("geraft.storage.sqlite", "geraft.storage.file", "geraft.storage.memory"),
    *("grpc._server", "sqlite_utils", "encodings.idna"),  # modules that those above import late
)
"""Modules that `geraft serve` needs."""
PATCHED = ("geraft.testing.patched", *MODULES)
"""The modules for a `geraft serve` process that gevent patches before all other imports."""
REQUEST_BYTES_MAX = 1 << 17
HASH_SEEDS = 2
"""Number of fork servers, each with its own hash seed, that are used in turn for MODULES.

Other lists of modules get only one server, because each server takes a second to start.
"""

_SYS_PIDFD_OPEN = 434


def _open_pidfd(pid: int) -> int:
    """Return a descriptor that becomes readable when the process ends. Raises OSError.

    This makes the system call itself, because builds of Python for older systems, such as conda's, lack os.pidfd_open.
    """
    descriptor: int = ctypes.CDLL(None, use_errno=True).syscall(_SYS_PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), "pidfd_open has failed")
    return descriptor


def _has_pidfds() -> bool:
    if sys.platform == "linux":
        with suppress(OSError):
            os.close(_open_pidfd(os.getpid()))
            return True
    return False


POSSIBLE = _has_pidfds()
"""Whether this system supports fork servers."""


class ForkedProcess:
    """The part of subprocess.Popen's interface that nodes need, for a process that a fork server started."""

    def __init__(self, pid: int, stdin: IO[str], stdout: IO[str], ended: int) -> None:
        """Wrap a running process. ended: the descriptor of a pipe from which the exit code can be read."""
        self.pid = pid
        self.stdin = stdin
        self.stdout = stdout
        self.returncode: int | None = None
        self._ended = ended
        self._lock = threading.Lock()

    def poll(self) -> int | None:
        return self._wait(0)

    def wait(self, timeout: float | None = None) -> int:
        code = self._wait(timeout)
        if code is None:
            raise subprocess.TimeoutExpired(f"process {self.pid}", timeout or 0.0)
        return code

    def _wait(self, timeout: float | None) -> int | None:
        with self._lock:
            if self.returncode is None:
                poll = select.poll()
                poll.register(self._ended, select.POLLIN)
                if poll.poll(None if timeout is None else 1000 * timeout):
                    exit_code = os.read(self._ended, 100)
                    self.returncode = int(exit_code or b"-9")  # the pipe is empty if the fork server was killed
                    os.close(self._ended)
            return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            with suppress(ProcessLookupError):  # the process has just ended
                os.kill(self.pid, number)

    def terminate(self) -> None:
        self.send_signal(15)

    def kill(self) -> None:
        self.send_signal(9)


class ForkServer:
    """A process that forks programs on request. It ends with the present process.

    modules: loaded before the first fork. hash_seed: the hash seed of all forked programs; random by default.
    """

    def __init__(self, python_path: str, modules: Iterable[str] = MODULES, hash_seed: int | None = None) -> None:
        self._socket, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        seed = {} if hash_seed is None else {"PYTHONHASHSEED": str(hash_seed)}
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "geraft.testing.fork_server", str(theirs.fileno()), *modules],
                stdin=subprocess.DEVNULL,
                pass_fds=[theirs.fileno()],
                env={**os.environ, "PYTHONPATH": python_path, **seed},
            )
        self._lock = threading.Lock()
        atexit.register(self.close)

    def start(
        self,
        program: str,
        arguments: Iterable[str],
        environment: Mapping[str, str],
        stderr: int,
        directory: str = "",
        output: int | None = None,
        new_session: bool = False,
    ) -> ForkedProcess:
        """Start a module, or a file whose path ends in .py; start_forked describes the other arguments."""
        stdin, to_stdin = os.pipe()
        from_stdout, stdout = os.pipe()
        ended, tells_end = os.pipe()
        theirs = [stdin, stdout if output is None else output, stderr, tells_end]
        words = [program, *arguments]
        request = json.dumps([words, dict(environment), directory or os.getcwd(), new_session]).encode()
        try:
            with self._lock:
                socket.send_fds(self._socket, [request], theirs)
                pid = int(self._socket.recv(100))
        finally:
            for descriptor in (stdin, stdout, tells_end):
                os.close(descriptor)
        return ForkedProcess(pid, open(to_stdin, "w"), open(from_stdout, errors="replace"), ended)

    @property
    def ended(self) -> bool:
        """Whether the fork server was killed, so that a new one is needed."""
        return self._process.poll() is not None

    def close(self) -> None:
        self._socket.close()
        self._process.wait()


_servers: dict[object, ForkServer] = {}
_lock = threading.Lock()
_turn = itertools.count()


def start_forked(
    arguments: Iterable[str],
    environment: Mapping[str, str],
    stderr: int,
    *,
    program: str = "geraft",
    directory: str = "",
    modules: Sequence[str] = MODULES,
    hash_seed: int | None = None,
    output: int | None = None,
    new_session: bool = False,
) -> ForkedProcess:
    """Start `python -m geraft ARGUMENTS` with pipes to its stdin and from its stdout, and return the process.

    stderr: the file descriptor for the program's stderr.
    program: another module to run, or the path of a file that ends in .py.
    directory: the working directory, by default the current one.
    modules: the modules that the fork server may import before the program's environment is set. Pass PATCHED for a
    program that gevent patches, because the other lists load the standard library unpatched.
    hash_seed: the program's PYTHONHASHSEED, by default the seed of one of the fork servers.
    output: a file descriptor for stdout, instead of the pipe.
    new_session: run the program in a session of its own, like start_new_session of subprocess.Popen.
    """
    with _lock:
        drawn = next(_turn) % HASH_SEEDS if modules == MODULES else 0
        server = *modules, drawn if hash_seed is None else f"seed {hash_seed}"
        if server not in _servers or _servers[server].ended:
            _servers[server] = ForkServer(environment["PYTHONPATH"], modules, hash_seed)
    return _servers[server].start(program, arguments, environment, stderr, directory, output, new_session)


def run_program(
    arguments: Sequence[str],
    environment: Mapping[str, str],
    *,
    program: str = "geraft",
    modules: Sequence[str] = MODULES,
    hash_seed: int | None = None,
    stdin: str = "",
    timeout_seconds: float = 60.0,
) -> subprocess.CompletedProcess[str]:
    """Run `python -m geraft ARGUMENTS`; return its output and exit code. start_forked describes the other arguments.

    Starts a new interpreter on systems without fork servers. Blocks until the program ends; after timeout_seconds,
    kills it and raises subprocess.TimeoutExpired.
    """
    if not POSSIBLE:
        seed = {} if hash_seed is None else {"PYTHONHASHSEED": str(hash_seed)}
        return subprocess.run(
            [sys.executable, *([program] if program.endswith(".py") else ["-m", program]), *arguments],
            env={**environment, **seed},
            input=stdin,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=timeout_seconds,
            check=False,
        )
    with tempfile.TemporaryFile("w+", errors="replace") as errors:
        process = start_forked(
            arguments, environment, errors.fileno(), program=program, modules=modules, hash_seed=hash_seed
        )
        late = threading.Event()

        def end_it() -> None:
            late.set()
            process.kill()

        ending = threading.Timer(timeout_seconds, end_it)
        ending.start()
        try:
            with process.stdout, process.stdin:
                process.stdin.write(stdin)
                process.stdin.close()
                printed = process.stdout.read()
            code = process.wait()
        finally:
            ending.cancel()
        if late.is_set():
            raise subprocess.TimeoutExpired([program, *arguments], timeout_seconds)
        errors.seek(0)
        return subprocess.CompletedProcess([program, *arguments], code, printed, errors.read())


def run_script(
    script: str,
    arguments: Sequence[str] = (),
    *,
    python_path: Iterable[Path],
    patched: bool = False,
    timeout_seconds: float = 60.0,
) -> subprocess.CompletedProcess[str]:
    """Run `python -c SCRIPT ARGUMENTS`; return its output and exit code, as run_program does.

    python_path: directories to import from, in addition to this process's PYTHONPATH. patched: the script patches
    itself with gevent at its beginning.
    """
    path = os.pathsep.join([*filter(None, [os.environ.get("PYTHONPATH")]), *map(str, python_path)])
    with tempfile.TemporaryDirectory() as directory:
        program = Path(directory, "script.py")
        program.write_text(script)
        return run_program(
            arguments,
            {**os.environ, "PYTHONPATH": path},
            program=str(program),
            modules=PATCHED if patched else MODULES,
            timeout_seconds=timeout_seconds,
        )


# Code that runs in the fork server


def _fork_for(control: socket.socket) -> list[str] | None:
    """Fork a child for each request on the control socket.

    Returns None in the server when the socket is closed. In each child it returns the program to run and its arguments.
    """
    children: dict[int, tuple[int, int]] = {}  # by pidfd: the process id, and the pipe for the exit code
    while True:
        ready, _, _ = wait_for_any([control.fileno(), *children], [], [])
        for descriptor in children.keys() & set(ready):
            pid, tells_end = children.pop(descriptor)
            code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
            try:
                os.write(tells_end, b"%d" % code)
            except BrokenPipeError:
                pass  # the requesting process no longer waits for the exit code
            close(tells_end)
            close(descriptor)
        if control.fileno() not in ready:
            continue
        request, descriptors, _, _ = socket.recv_fds(control, REQUEST_BYTES_MAX, 4)
        if not request:
            return None
        pid = fork()
        if pid == 0:
            for descriptor in (*children, *(tells_end for _, tells_end in children.values())):
                close(descriptor)
            control.close()
            words, environment, directory, new_session = json.loads(request)
            if new_session:
                os.setsid()
            _set_up_child(words[0], environment, directory, descriptors)
            return list(words)
        children[_open_pidfd(pid)] = pid, descriptors.pop()
        for descriptor in descriptors:
            close(descriptor)
        control.send(b"%d" % pid)


def _set_up_child(program: str, environment: dict[str, str], directory: str, descriptors: list[int]) -> None:
    """Set up this forked child as if the program had just been started, with the descriptors as its standard
    streams."""
    close(descriptors.pop())
    for number, descriptor in enumerate(descriptors):
        os.dup2(descriptor, number)
        close(descriptor)
    of_server = os.environ.get("PYTHONPATH", "").split(os.pathsep)  # that of its first caller
    os.environ.clear()
    os.environ.update(environment)
    time.tzset()
    time_limits.read_environment()
    os.chdir(directory)
    home = os.path.dirname(os.path.abspath(program)) if program.endswith(".py") else directory
    first = [home, *environment.get("PYTHONPATH", "").split(os.pathsep)]
    sys.path[:] = [*first, *(path for path in sys.path if path not in first + of_server)]


def _main(descriptor: int, modules: Iterable[str]) -> None:
    control = socket.socket(fileno=descriptor)  # before gevent patches the socket module
    for module in modules:
        import_module(module)
    gc.freeze()  # keeps the garbage collector of each child from touching, and so copying, all loaded objects
    command = _fork_for(control)
    if command is not None:
        sys.argv = command
        if command[0].endswith(".py"):
            runpy.run_path(command[0], run_name="__main__")
        else:
            runpy.run_module(command[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    _main(int(sys.argv[1]), sys.argv[2:])

"""The process that runs the continuous backup of an opened directory, as long as the directory's node leads.

A process of its own keeps the libraries of buckets, their memory and their event loop away from the site. It has one
socket to the node's process: it gets its settings there, writes its warnings there, and ends when the socket does.
A byte on the socket asks it to save the last entries first.
"""

from __future__ import annotations

import os
import signal
import sys
import traceback
from contextlib import suppress
from functools import partial
from typing import NoReturn

from geraft.backups.settings import SEGMENT_SECONDS, ContinuousBackup
from geraft.client.client import Client
from geraft.common.logs import Logger
from geraft.errors import GeraftError
from geraft.names import printable
from geraft.node.raft_node import RaftNode
from geraft.node.side_process import side_process
from geraft.node.spawning import own_launch
from geraft.security.tls import Tls
from geraft.threads.native import monotonic, start_native_thread
from geraft.threads.waiters import Waiter, finish, sleep

log = Logger(__name__)

WATCH_SECONDS = 0.2
RESTART_SECONDS = 5.0
"""Shortest time between two starts of the process by a node that keeps leading."""
LEADERLESS_SECONDS = 1.0
"""Time without a leader after which a stopping node expects no further segment."""


class BackupProcess:
    """Keeps the process running whenever the node leads. The node must have started."""

    def __init__(self, node: RaftNode, settings: ContinuousBackup) -> None:
        self._node, self._settings = node, settings
        self._is_finishing = False
        self._waiters: list[Waiter] = []
        """The callers of save(), in the order of their calls."""
        start_native_thread(self._watch, name="geraft backup")
        node._before_stop = self.finish
        node._save_backup = self.save

    def save(self, timeout_seconds: float) -> None:
        """Block until the entries so far are saved, or their upload has failed.

        A follower with a process of its own waits too. When all machines stop, the next leader needs it for a majority.
        """
        deadline = monotonic() + timeout_seconds
        is_done = not own_launch or self._wait_as_follower(deadline)
        if self._leads():
            waiter = Waiter()
            self._waiters.append(waiter)
            is_done = waiter.wait(max(deadline - monotonic(), 0.0)) and self._leads()
        if not is_done:
            log.warning("%s stops, and its last writes may not be in the continuous backup", self._node.id)

    def finish(self, timeout_seconds: float) -> None:
        """Save the entries so far and no further ones, because the node is about to stop."""
        self._is_finishing = True
        self.save(timeout_seconds)

    def _wait_as_follower(self, deadline: float) -> bool:
        """Block while a leader may still save the entries that this node has applied.

        Return whether they are saved, or are left to a leader whose next segment may not be due yet.
        """
        parts = self._node._runtime.parts
        are_segments_rare = self._settings.segment_seconds > SEGMENT_SECONDS
        wanted_index = parts.applier.applied_index
        while self._node.running and not self._leads():
            mark = parts.applier.cluster_state.feeds.of_backup
            is_only_mark_unsaved = parts.applier.applied_index <= mark.index + 1
            if mark.index >= wanted_index or is_only_mark_unsaved:
                return True
            if mark.error or parts.raft_signals.leaderless_seconds() > LEADERLESS_SECONDS:
                break
            if monotonic() > deadline:
                return are_segments_rare
            sleep(WATCH_SECONDS)
        return False

    def _leads(self) -> bool:
        return self._node._runtime.life.runs_here and self._node._runtime.parts.raft.leadership is not None

    def _watch(self) -> None:
        start_at = 0.0
        while self._node.running:
            served = len(self._waiters)
            is_due = monotonic() >= start_at and not self._is_finishing
            if not self._leads():
                start_at = 0.0
            elif served or is_due:
                start_at = monotonic() + RESTART_SECONDS
                try:
                    served = self._run_process()
                except OSError as error:
                    log.warning("%s: the process of the continuous backup has failed: %s", self._node.id, error)
            if served:
                finish(self._waiters[:served], [None] * served)
                del self._waiters[:served]
                start_at = 0.0
            sleep(WATCH_SECONDS)

    def _run_process(self) -> int:
        """Run the process until it ends, or the node no longer leads. Return the number of waiters for which it was
        asked to finish."""
        node = self._node
        served = 0
        main = partial(_save, node.reached_at, node._tls, self._settings)
        with side_process(f"backup of {node.id}", main, RESTART_SECONDS) as channel:
            channel.settimeout(WATCH_SECONDS)
            while self._leads():
                if self._waiters and not served:
                    served = len(self._waiters)
                    channel.send(b".")
                with suppress(TimeoutError):
                    if not (output := channel.recv(65536)):
                        break
                    for line in filter(None, output.decode(errors="replace").splitlines()):
                        log.warning("%s: %s", node.id, printable(line))
        return served


def _save(address: str, tls: Tls | None, settings: ContinuousBackup) -> NoReturn:
    """The main function of the process."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # systemd signals all processes, and the stopping node needs this one
    from geraft.backups.saver import Saver

    def end_with_socket() -> None:
        with suppress(OSError):
            while sys.stdin.buffer.read(1):
                saver.finish()
        os._exit(0)

    def warn(line: str) -> None:
        os.write(2, f"{line}\n".encode(errors="replace"))

    try:
        saver = Saver(Client(address, secret="", tls=tls), settings, lambda line: None, warn, is_watched=True)
        start_native_thread(end_with_socket, name="geraft watch of the node")
        saver.run()
    except GeraftError as error:
        warn(f"the continuous backup has ended: {error}")
    except Exception:
        warn(traceback.format_exc())
    os._exit(0)

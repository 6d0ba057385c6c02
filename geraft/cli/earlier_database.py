"""Writes a database of an earlier moment to a plain SQLite file, for `geraft db export --at`.

It applies the commands of that database alone, so it needs neither the class of the cluster nor the code of the site.
"""

from __future__ import annotations

import os
import secrets
import tempfile
from contextlib import ExitStack

from geraft.admin.command import Failed
from geraft.app import MakeSnapshot
from geraft.cli.history import Moment
from geraft.cli.progress import counted, progress_bar
from geraft.cli.replay import apply_log
from geraft.cli.times import local_time
from geraft.files import new_file, write_all
from geraft.objects.app import ObjectApp
from geraft.pages.app import DatabasesApp
from geraft.pages.commands import MARK
from geraft.pages.deltas import PAGE_BYTES
from geraft.pages.extension import DatabasesExtension
from geraft.pages.snapshots.stream import decode_snapshot
from geraft.structures import Structures


class _OnlyDatabases(DatabasesApp):
    def load(self, moment: Moment) -> None:
        """Begin with the databases in the moment's snapshot, and with empty structures."""
        self.install_snapshot(None)
        with progress_bar("loading the state", moment.begin.size_bytes if moment.begin else 0) as show:
            chunks = counted(moment.chunks(), show)
            snapshot = decode_snapshot(chunks)
            self._files.install(snapshot, {}, 0, None)
            for _ in chunks:  # The snapshot of a node is verified at its end.
                pass
        self._databases = snapshot.databases

    def process_write(self, request: bytes, entry_index: int) -> tuple[bytes, MakeSnapshot]:
        reply = super().process_write(request, entry_index)[0] if request.startswith(MARK) else b""
        return reply, MakeSnapshot.NONE

    def write_file(self, name: str, descriptor: int) -> int:
        """Write the pages of a database, and return their size; 0 if there is no such database."""
        head = self.state_of(name).head
        if not head.version or head.is_dropped:
            return 0
        with progress_bar("writing", head.page_count) as show:
            for pages in self._versions()[name].all_pages():
                for number, page in pages:
                    write_all(descriptor, [page], (number - 1) * PAGE_BYTES)
                show(number)
        os.ftruncate(descriptor, head.page_count * PAGE_BYTES)
        return head.page_count * PAGE_BYTES


def export_moment(moment: Moment, name: str, target: str) -> int:
    """Write the file atomically, and return its size. The temporary directory needs room for all databases."""
    app = _OnlyDatabases(ObjectApp(Structures), None, DatabasesExtension)
    with tempfile.TemporaryDirectory(prefix="geraft-export-") as directory, ExitStack() as stack:
        app.keep_beside(os.path.join(directory, "snapshots"))
        stack.callback(app.close_files)
        app.load(moment)
        if moment.log is not None:
            apply_log(app, moment.log, moment.begin, moment.last_entry.index)
        with new_file(target, f"{target}.{secrets.token_hex(8)}.temporary") as descriptor:
            stack.callback(os.close, descriptor)
            if not (size_bytes := app.write_file(name, descriptor)):
                raise Failed(f"there was no database {name!r} at {local_time(moment.at)}: choose another time")
            return size_bytes

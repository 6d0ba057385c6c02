"""The warning about a transaction that keeps other writers waiting.

Each transaction records its origin as it asks for the write lease. Once it has held the lease for a second, the keeper
asks the leader whether writers wait. So the warning does not depend on the end of the transaction. A long call into
C code that holds the GIL delays it, and so does a greenlet that never yields.

The warning appears once for a transaction. It contains no SQL, no SQL parameters and no query string.
"""

from __future__ import annotations

import math
import sys
import sysconfig
from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from types import FrameType

from geraft.calls.requests import Call
from geraft.calls.web_requests import present_request
from geraft.common.logs import Logger
from geraft.common.this_process import describe_this_process
from geraft.db.write_lease import WriteLease
from geraft.pages.commands import NO_TOKEN
from geraft.pb import geraft_pb2 as pb
from geraft.threads.native import monotonic

log = Logger(__name__)

SLOW_SECONDS = 1.0
REQUEST_CHARACTERS_MAX = 200
LAYERS = (
    "geraft.",
    "geraft_django.",
    "geraft_flask.",
    "django.db.",
    "django.utils.",
    "sqlalchemy.",
    "flask_sqlalchemy.",
    "asgiref.",
    "gevent.",
)
"""The packages that only pass on the statements of their callers."""
SCRIPTS = sysconfig.get_path("scripts")


def note_origin(lease: WriteLease) -> None:
    """Record the caller's request, and the line that has called the database.

    If that line is in an installed package, also record the nearest line of the program's own code.
    """
    lease.request = present_request().description
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        if not _is_layer(frame.f_globals.get("__name__") or ""):
            code = frame.f_code
            is_own = not _is_installed(code.co_filename)
            if is_own or not lease.lines:
                lease.lines.append(f"{code.co_filename}:{frame.f_lineno} in {code.co_name}")
            if is_own:
                return
        frame = frame.f_back


@lru_cache(maxsize=1024)
def _is_layer(module: str) -> bool:
    return f"{module}.".startswith(LAYERS) or module.partition(".")[0] in sys.stdlib_module_names


def _is_installed(path: str) -> bool:
    return "/site-packages/" in path or "/dist-packages/" in path or path.startswith(SCRIPTS)


def warn_if_slow(lease: WriteLease, send: Callable[..., None]) -> None:
    """Log the origin of the transaction once, if it has kept another writer waiting. Does not wait for the leader.

    send: a function like KeptLease.send.
    """
    if monotonic() < lease.suspect_since + SLOW_SECONDS:
        return
    lease.suspect_since = math.inf  # one question at a time
    question = pb.LeaseReq(action=pb.LEASE_ACTION_RELEASE, database=lease.name, token=NO_TOKEN)  # releases nothing
    send(question.SerializeToString(), SLOW_SECONDS, partial(_take_answer, lease))


def _take_answer(lease: WriteLease, calls: Sequence[Call]) -> None:
    (call,) = calls
    waited_seconds = pb.LeaseRep.FromString(call.value).held_seconds if call.error is None else 0.0
    if waited_seconds < SLOW_SECONDS:
        lease.suspect_since = monotonic() - waited_seconds
        return
    origin = describe_this_process()
    if lease.request:
        origin = f"{lease.request[:REQUEST_CHARACTERS_MAX]} in {origin}"
    log.warning(
        "a transaction has kept other writers of the database %s waiting for over %g s: %s took the write lease at %s",
        lease.name,
        SLOW_SECONDS,
        origin,
        ", called from ".join(lease.lines) or "a line of another thread or task",
    )

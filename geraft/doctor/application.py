"""Checks a program that will run a node for actions at import time that break with gevent or after a fork.

The program is imported in a separate process, which then ends.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from typing import NamedTuple

from geraft.doctor.findings import Finding

IMPORT_SECONDS = 30.0

PROBE = """
import json, os, sys, threading, warnings
sys.path.insert(0, "")
module, warned = sys.argv[1], []
def note(message, category, *_, **__):
    if category.__name__ == "MonkeyPatchWarning":
        warned.append(str(message))
warnings.showwarning = note
warnings.simplefilter("always")
report = {"error": "", "activates_grpc": False}
real, sys.stdout = sys.stdout, sys.stderr
try:
    __import__(module)
except BaseException as error:
    report["error"] = f"{type(error).__name__}: {error}"
monkey = sys.modules.get("gevent.monkey")
library = sys.modules.get("grpc._cython.cygrpc")
report["late_patches"] = warned
report["threads"] = [one.name for one in threading.enumerate() if one is not threading.main_thread()]
is_patched = bool(monkey and monkey.is_module_patched("threading"))
report["activates_grpc"] = is_patched and bool(getattr(library, "g_gevent_activated", False))
print("\\n" + json.dumps(report), file=real, flush=True)
os._exit(0)
"""


class ImportReport(NamedTuple):
    """Observations during the import of a module."""

    module: str
    error: str = ""
    """Why the module can't be imported; empty if it can."""
    late_patches: tuple[str, ...] = ()
    """Warnings of gevent about modules that were imported before it patched them."""
    threads: tuple[str, ...] = ()
    """Names of the threads that the import started."""
    activates_grpc: bool = False
    """Whether the program itself switches gRPC to its gevent mode."""


def probe(module: str) -> ImportReport:
    """Import the module as a server does. Blocks for up to IMPORT_SECONDS."""
    try:
        done = subprocess.run(
            [sys.executable, "-c", PROBE, module], capture_output=True, text=True, timeout=IMPORT_SECONDS, check=False
        )
        found = json.loads(done.stdout.splitlines()[-1])
    except subprocess.TimeoutExpired:
        return ImportReport(
            module, f"the import took more than {IMPORT_SECONDS:.0f} s: does the module start a server?"
        )
    except IndexError, ValueError:
        return ImportReport(module, f"the process ended: {(done.stderr.splitlines() or ['without a message'])[-1]}")
    late_patches, threads = tuple(found["late_patches"]), tuple(found["threads"])
    return ImportReport(module, found["error"], late_patches, threads, found["activates_grpc"])


def _unpatched_modules(warning: str) -> str:
    """Return the names of the modules in gevent's late-patching warning, as a phrase with which a finding can begin."""
    named = re.search(r"NOT patched\): \[(.*?)\]", warning)
    if named is None:
        return "other modules have"
    return f"{named[1]} {'have' if ', ' in named[1] else 'has'}"


def check(report: ImportReport) -> Iterator[Finding]:
    """Yield the problems that the report shows."""
    module = report.module
    if report.error:
        yield Finding(
            module,
            f"it can't be imported: {report.error}",
            "run geraft doctor in the directory and with the settings of your server",
        )
    for warning in report.late_patches[:1]:
        yield Finding(
            module,
            f"gevent patches too late: {_unpatched_modules(warning)} unpatched functions",
            "call gevent.monkey.patch_all() at the very beginning of the program, before any other import",
        )
    if report.activates_grpc:
        yield Finding(
            module,
            "it switches gRPC to its gevent mode, and then no node can start in this process",
            "remove init_gevent(): geraft calls it itself",
        )
    if report.threads:
        names = ", ".join(sorted(set(report.threads))[:5])
        yield Finding(
            module,
            f"it starts threads during its import ({names}), which workers that are forked later don't have",
            "start them in each worker, as in gunicorn's post_fork, or don't load the program before the fork",
            serious=False,
        )

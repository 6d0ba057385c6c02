"""Keeps a running process and its forked children from mixing the modules of two releases when geraft is upgraded on
disk.

geraft imports many modules at their first use, which may come during or after an upgrade. Importing them all in
advance would be slow, and would need optional packages. So a process only reads their sources, and imports a module
from that copy if its file has changed or is gone.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from functools import cache
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import find_spec, spec_from_file_location
from types import CodeType

PLUGINS = ("audit", "django", "flask", "jobs", "otel", "prometheus", "web")
"""The plugins that are released together with geraft, and use its internal modules."""
TOOLS = ("geraft.cli", "geraft.testing")
"""The packages that no running server begins to use. Their copies would take another megabyte."""


class _KeptSource(SourceFileLoader):
    """The loader of one module, with the content that its file had when the loader was created."""

    def __init__(self, name: str, path: str) -> None:
        super().__init__(name, path)
        self._source = self._read()

    def _read(self) -> bytes:
        with open(self.path, "rb", buffering=0) as file:
            return file.readall()

    def is_installed(self) -> bool:
        try:
            return self._read() == self._source
        except OSError:
            return False

    def get_code(self, fullname: str | None) -> CodeType:
        """Compile the copy, and leave the bytecode on the disk to the installed release."""
        return self.source_to_code(self._source, self.path)


class _KeptSources:
    """A finder for the modules whose files have changed. It leaves all others, and reloads, to the usual finders."""

    def __init__(self) -> None:
        self._loaders: dict[str, _KeptSource] = {}

    def keep(self, name: str, path: str) -> None:
        """Read the source of a module unless it is imported, and the sources of all modules below it."""
        if name in TOOLS or not path.endswith(".py"):
            return
        with suppress(OSError):  # a directory that is no package, or a path within a zip file
            if name not in sys.modules:
                self._loaders[name] = _KeptSource(name, path)
            directory, file = os.path.split(path)
            for entry in os.listdir(directory) if file == "__init__.py" else ():
                if not entry.startswith("__"):
                    inner = entry if "." in entry else f"{entry}/__init__.py"
                    self.keep(f"{name}.{entry.removesuffix('.py')}", f"{directory}/{inner}")

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        loader = self._loaders.get(name)
        if loader is None or target is not None or loader.is_installed():
            return None
        return spec_from_file_location(name, loader.path, loader=loader)


@cache
def keep_sources() -> None:
    """Let all later imports of geraft and its plugins get the code that is installed now."""
    finder = _KeptSources()
    for name in ("geraft", *(f"geraft_{plugin}" for plugin in PLUGINS)):
        with suppress(ImportError, ValueError):  # a test has blocked or replaced the module
            if (spec := find_spec(name)) and spec.origin:
                finder.keep(name, spec.origin)
    sys.meta_path.insert(0, finder)

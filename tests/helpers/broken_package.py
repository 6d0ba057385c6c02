"""Runs tests on geraft with one changed place, in forks, which saves the start of an interpreter for each mutation.

    python broken_package.py FILE

FILE has a JSON list of [file below geraft/, old text, new text, test ids]. Prints a line of JSON for each, in order:
the names of the tests that failed, or another error. The tests can't use fixtures.
"""

from __future__ import annotations

import gc
import importlib.abc
import importlib.machinery
import importlib.util
import inspect
import json
import os
import resource
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any, NamedTuple

import blinker  # noqa: F401  (what geraft imports itself: loaded once, for every fork)
import gevent.event  # noqa: F401
import google.protobuf.message  # noqa: F401
import grpc  # noqa: F401
import pytest
import tenacity  # noqa: F401

ROOT = Path(__file__).resolve().parents[2]
ROOM_BYTES = 4 << 30
"""How much the address space of a fork may grow. Broken code could otherwise allocate all memory."""


class Mutation(NamedTuple):
    """A change that breaks a file of geraft: `old`, which must occur once in it, is replaced by `new`. tests: those
    that must fail."""

    name: str
    file: str
    old: str
    new: str
    tests: tuple[str, ...]


class BrokenModule(importlib.abc.MetaPathFinder, importlib.abc.InspectLoader):
    """Imports one module of geraft with a replaced text, which must occur once."""

    def __init__(self, file: str, old: str, new: str) -> None:
        self.path = ROOT / "geraft" / file
        self.name = "geraft." + file.removesuffix(".py").replace("/", ".")
        source = self.path.read_text()
        assert source.count(old) == 1, f"{old!r} occurs {source.count(old)} times in {file}"
        self.source = source.replace(old, new)

    def find_spec(
        self, name: str, path: Any, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        if name != self.name:
            return None
        return importlib.util.spec_from_file_location(name, self.path, loader=self)  # type: ignore[arg-type]

    def get_source(self, name: str) -> str:
        return self.source

    def get_code(self, name: str) -> CodeType:
        return compile(self.source, str(self.path), "exec", dont_inherit=True)


def break_in_one_place(file: str, old: str, new: str) -> None:
    """Replace the text in this process, for all code that uses geraft.

    If the text is within loaded functions, and may_be_broken() was called, only these functions are replaced. Otherwise
    all modules that may have imported the file are removed: modules of tests, and those of geraft except for the
    generated code; for a file of runtime or transport only these two packages, and the test modules that use them. The
    package `geraft` itself is then imported again without its lazily loaded names.
    """
    broken = BrokenModule(file, old, new)
    if broken.name in sys.modules and _replace_functions(broken):
        return
    sys.path.insert(0, str(ROOT))
    sys.meta_path.insert(0, broken)
    around = ("geraft.runtime", "geraft.transport", "geraft.testing")
    forgotten = around if f"geraft.{file.split('/')[0]}" in around else ("geraft",)
    for name, module in list(sys.modules.items()):
        of_tests = name != "__main__" and (getattr(module, "__file__", None) or "").startswith(f"{ROOT}/tests/")
        ours = f"{name}.".startswith(tuple(f"{each}." for each in forgotten)) and not name.startswith("geraft.pb")
        if of_tests or ours:
            del sys.modules[name]
    if "geraft" in forgotten:
        bare = sys.modules["geraft"] = ModuleType("geraft")
        bare.__path__ = [str(ROOT / "geraft")]


_loaded: dict[tuple[str, str, int], list[FunctionType]] = {}
"""Functions of geraft by file, qualified name and line."""


def may_be_broken() -> None:
    """Record the loaded functions. Call this after all imports that the forks need: replacing a function costs less
    than importing all its users again."""
    for each in gc.get_objects():
        if type(each) is FunctionType and each.__module__ and each.__module__.startswith("geraft."):
            _loaded.setdefault(_place_of(each.__code__), []).append(each)
    gc.freeze()  # otherwise each fork would examine all objects, and so copy their memory


def _place_of(code: CodeType) -> tuple[str, str, int]:
    return code.co_filename, code.co_qualname, code.co_firstlineno


def _replace_functions(broken: BrokenModule) -> bool:
    """Give the loaded functions the code of the changed module. Returns False, without a change, if that is not
    sufficient."""
    loader = sys.modules[broken.name].__loader__
    assert isinstance(loader, importlib.abc.InspectLoader)
    sound = loader.get_code(broken.name)
    assert sound is not None
    changed = _changed_functions(sound, broken.get_code(broken.name))
    if not changed or not all(_place_of(old) in _loaded and old.co_freevars == new.co_freevars for old, new in changed):
        return False
    for old, new in changed:
        for function in _loaded[_place_of(old)]:
            function.__code__ = new
    return True


def _changed_functions(old: CodeType, new: CodeType) -> list[tuple[CodeType, CodeType]]:
    """Return pairs of old and new code of the changed functions; [] if anything else differs, as that is executed at
    import."""
    if _shape(old) != _shape(new):
        return []
    changed = []
    for before, after in zip(_inner(old), _inner(new), strict=True):
        if before.co_flags & inspect.CO_OPTIMIZED:
            if _whole(before) != _whole(after):
                changed.append((before, after))
        elif _whole(before) != _whole(after):
            below = _changed_functions(before, after)
            if not below:
                return []
            changed += below
    return changed


def _inner(code: CodeType) -> list[CodeType]:
    return [const for const in code.co_consts if isinstance(const, CodeType)]


def _shape(code: CodeType) -> tuple[object, ...]:
    """Return the code without line numbers and without the bodies of its functions and classes."""
    consts = [const.co_name if isinstance(const, CodeType) else repr(const) for const in code.co_consts]
    variables = code.co_varnames, code.co_freevars, code.co_cellvars, code.co_argcount, code.co_kwonlyargcount
    return code.co_code, code.co_names, consts, variables, code.co_flags


def _whole(code: CodeType) -> tuple[object, ...]:
    return _shape(code), [_whole(inner) for inner in _inner(code)]


def in_a_fork(run: Callable[..., Any], *args: Any) -> Any:
    """Return the result of run(*args) in a fork, as JSON can represent it, or the text of its exception."""
    reads, writes = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            _limit_growth()
            result = run(*args)
        except BaseException as error:
            result = f"{type(error).__name__}: {error}"
        with os.fdopen(writes, "w") as pipe:
            json.dump(result, pipe)
        os._exit(0)
    os.close(writes)
    with os.fdopen(reads) as pipe:
        result = json.load(pipe)
    os.waitpid(child, 0)
    return result


def _limit_growth() -> None:
    if sys.platform == "linux":
        size_bytes = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
        resource.setrlimit(resource.RLIMIT_AS, (size_bytes + ROOM_BYTES, size_bytes + ROOM_BYTES))


def failed_tests(file: str, old: str, new: str, tests: list[str]) -> list[str]:
    """Return the names of the tests that fail with this change."""
    break_in_one_place(file, old, new)
    return failures(tests)


def failures(tests: list[str]) -> list[str]:
    """Return the names of the tests that fail, each given as FILE::NAME. pytest would take most of the time."""
    failed = set()
    for test in tests:
        path, _, name = test.partition("::")
        function = getattr(module_of(path), name)
        calls = calls_of(function)
        try:
            for arguments in calls:
                function(**arguments)
        except Exception, pytest.fail.Exception:
            failed.add(name)
    return sorted(failed)


def module_of(path: str) -> ModuleType:
    if (directory := os.path.dirname(path)) not in sys.path:
        sys.path.insert(0, directory)
    return importlib.import_module(Path(path).stem)


def calls_of(function: Callable[..., None]) -> list[dict[str, Any]]:
    """Return the arguments of each call that pytest makes of a test without fixtures."""
    calls: list[dict[str, Any]] = [{}]
    for mark in getattr(function, "pytestmark", ()):
        assert mark.name == "parametrize", f"{function.__name__} is marked {mark.name}, which is not known here"
        names, values = mark.args
        names = [name.strip() for name in names.split(",")] if isinstance(names, str) else names
        sets = [value if len(names) > 1 else (value,) for value in values]
        calls = [{**call, **dict(zip(names, each, strict=True))} for call in calls for each in sets]
    wanted = set(inspect.signature(function).parameters)
    assert calls and wanted == set(calls[0]), f"{function.__name__} takes fixtures, which there are none of here"
    return calls


def noticed_by(
    mutations: Sequence[Mutation], room: str, tests: Path | Mapping[str, Path], directory: Path
) -> dict[str, set[str] | str]:
    """Return for each mutation the tests that failed, or another error. room: the folder of its file, below geraft/.

    tests: the file of all tests, or the file of each test by its name.
    Uses one process, which imports what the tests need and forks. directory: for its input.
    """

    def id_of(name: str) -> str:
        return f"{tests if isinstance(tests, Path) else tests[name]}::{name}"

    jobs = [
        [f"{room}{mutation.file}", mutation.old, mutation.new, [id_of(name) for name in mutation.tests]]
        for mutation in mutations
    ]
    file = directory / "jobs.json"
    file.write_text(json.dumps(jobs))
    done = subprocess.run([sys.executable, __file__, str(file)], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    results = [json.loads(line) for line in done.stdout.splitlines()]
    return {
        mutation.name: result if isinstance(result, str) else set(result)
        for mutation, result in zip(mutations, results, strict=True)
    }


if __name__ == "__main__":
    sys.path.insert(0, str(ROOT))
    jobs = json.loads(Path(sys.argv[1]).read_text())
    wanted = sorted({test for *_, tests in jobs for test in tests})
    for test in wanted:
        module_of(test.partition("::")[0])  # loads once what every fork needs
    failed = in_a_fork(failures, wanted)
    assert failed == [], f"these fail with nothing broken: {failed}"
    may_be_broken()
    for job in jobs:
        print(json.dumps(in_a_fork(failed_tests, *job)), flush=True)

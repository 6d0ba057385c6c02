"""Names of a package that are imported at their first use (PEP 562)."""

from __future__ import annotations

TYPE_CHECKING = False  # not from typing, whose import takes longer than this whole package
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence


def save_c_handler(number: int) -> Callable[[], object]:
    """Return a function that restores the signal's present handler in the operating system.

    A program that embeds Python, such as uWSGI, installs handlers in C. signal.getsignal does not see them, so
    signal.signal replaces them, and can't restore them.
    """
    import ctypes

    sigaction = ctypes.CDLL(None).sigaction
    saved = ctypes.create_string_buffer(512)  # larger than the struct sigaction of any system
    sigaction(number, None, saved)
    return lambda: sigaction(number, saved, None)


class DelayedInterrupt:
    """Delays Ctrl-C until the end of the with block.

    Used around imports: an interrupted import leaves a module half loaded permanently, and a notebook could not
    continue after that. Only the default handler of SIGINT is delayed, and no other signals. The C handler of a
    program that embeds Python stays in effect.
    """

    def __enter__(self) -> None:
        import signal

        self._interrupted = False
        self._delays = signal.getsignal(signal.SIGINT) is signal.default_int_handler
        if self._delays:
            try:
                self._set_python_handler(self._note)
            except ValueError:  # only the main thread may set handlers, and only it is interrupted
                self._delays = False

    def _set_python_handler(self, handler: Callable[..., object]) -> None:
        import signal

        restore_c_handler = save_c_handler(signal.SIGINT)
        signal.signal(signal.SIGINT, handler)
        restore_c_handler()

    def _note(self, *_: object) -> None:
        self._interrupted = True

    def __exit__(self, *_: object) -> None:
        if self._delays:
            import signal

            self._set_python_handler(signal.default_int_handler)
            if self._interrupted:
                raise KeyboardInterrupt


def keep_release_in_children() -> None:
    """Let the later imports of all forked children get the release that is installed at the first fork."""
    import os

    def before_fork() -> None:
        from geraft.common.kept_sources import keep_sources

        keep_sources()

    os.register_at_fork(before=before_fork)


def lazy_exports(
    package: dict[str, object], names: Mapping[str, Sequence[str]]
) -> tuple[Callable[[str], object], Callable[[], list[str]]]:
    """Return `__getattr__` and `__dir__` for a package, which import its modules and the given names at first use.

    Call this under `if not TYPE_CHECKING`, and import the same names in the other branch for type checkers. If type
    checkers saw a `__getattr__`, they would accept misspelt names.

    package: the package's globals().
    names: for each module, the names that the package exports from it.
    """
    module_of = {name: module for module, its_names in names.items() for name in its_names}
    prefix = f"{package['__name__']}."

    def load(name: str) -> object:
        from importlib import import_module

        if name in module_of:
            with DelayedInterrupt():
                module = import_module(module_of[name])
            value = package[name] = getattr(module, name)
            return value
        if not name.startswith("_"):
            try:
                with DelayedInterrupt():
                    return import_module(prefix + name)
            except ModuleNotFoundError as error:
                if error.name != prefix + name:
                    raise
        raise AttributeError(f"module {package['__name__']!r} has no attribute {name!r}")

    return load, lambda: sorted({*package, *module_of})

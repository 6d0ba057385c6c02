"""Names of a package that are loaded when they are first used (PEP 562)."""

from __future__ import annotations

TYPE_CHECKING = False  # as in typing, which takes longer to import than all of this
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence


class Uninterrupted:
    """Ctrl-C waits until the end of the with block, for imports: a module that it left half loaded stays so for good.

    So a notebook could not go on after it. Other handlers of SIGINT stay as they are, and other signals too.
    """

    def __enter__(self) -> None:
        import signal

        self._came = False
        self._waits = signal.getsignal(signal.SIGINT) is signal.default_int_handler
        if self._waits:
            try:
                signal.signal(signal.SIGINT, self._note)
            except ValueError:  # only the main thread may, and no signal interrupts another one
                self._waits = False

    def _note(self, *_: object) -> None:
        self._came = True

    def __exit__(self, *_: object) -> None:
        if self._waits:
            import signal

            signal.signal(signal.SIGINT, signal.default_int_handler)
            if self._came:
                raise KeyboardInterrupt


def lazily(
    package: dict[str, object], names: Mapping[str, Sequence[str]]
) -> tuple[Callable[[str], object], Callable[[], list[str]]]:
    """__getattr__ and __dir__ of a package: its modules, and the names of each of them that are names of the package.

    package: its globals(). Stands under `if not TYPE_CHECKING`, as a checker would take every misspelt name for one of
    these; beside it the same names are imported for the checker.
    """
    module_of = {name: module for module, its_names in names.items() for name in its_names}
    prefix = f"{package['__name__']}."

    def load(name: str) -> object:
        from importlib import import_module

        if name in module_of:
            with Uninterrupted():
                module = import_module(module_of[name])
            value = package[name] = getattr(module, name)
            return value
        if not name.startswith("_"):
            try:
                with Uninterrupted():
                    return import_module(prefix + name)
            except ModuleNotFoundError as error:
                if error.name != prefix + name:
                    raise
        raise AttributeError(f"module {package['__name__']!r} has no attribute {name!r}")

    return load, lambda: sorted({*package, *module_of})

"""Reports when a script that has loaded the site starts pytest or unittest, and imports neither of them."""

import sys
from collections.abc import Callable
from functools import cache, wraps
from typing import Any


class _ImportWatch:
    """An entry of sys.meta_path that finds no module."""

    def __init__(self, notify: Callable[[], None]) -> None:
        self._notify = notify

    def find_spec(self, name: str, *_: object, **__: object) -> None:
        if name == "_pytest.helpconfig":  # pytest imports its own plugins when it starts
            self._notify()
        elif name == "unittest.loader":  # the package imports it after unittest.suite
            _watch_suites(self._notify)


@cache
def watch_runners(notify: Callable[[], None]) -> None:
    """Call `notify` before a runner's first test, and after the last one of unittest."""
    sys.meta_path.insert(0, _ImportWatch(notify))
    _watch_suites(notify)


def _watch_suites(notify: Callable[[], None]) -> None:
    if (suite := getattr(sys.modules.get("unittest.suite"), "BaseTestSuite", None)) is None:
        return
    call, iterate = suite.__call__, suite.__iter__

    @wraps(iterate)
    def notify_and_iterate(self: Any) -> Any:  # a suite does so before its first test or setUpModule
        notify()
        return iterate(self)

    @wraps(call)
    def call_and_notify(*arguments: Any, **options: Any) -> Any:
        try:
            return call(*arguments, **options)
        finally:
            notify()

    suite.__iter__, suite.__call__ = notify_and_iterate, call_and_notify

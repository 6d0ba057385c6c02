"""Unwraps Flask's context-local proxies, such as current_app, to the objects that they stand for.

This is a module of its own, because a running site of 0.5.0 may import `cache` or `rate_limits` after an upgrade. The
modules that it has loaded before lack this function.
"""

from __future__ import annotations

from typing import cast

from werkzeug.local import LocalProxy


def without_proxy[T](value: T) -> T:
    """Return the present object of a proxy such as current_app or current_geraft; any other value unchanged."""
    return cast(T, value._get_current_object()) if isinstance(value, LocalProxy) else value

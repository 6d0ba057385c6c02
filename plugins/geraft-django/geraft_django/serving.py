"""Records whether this process has begun a request, which may happen before it imports the store."""

from typing import Any

from django.core.signals import request_started

_has_served = False
"""Whether this process has begun a request. Without GeraftMiddleware, geraft can't see where requests end."""


def has_served() -> bool:
    return _has_served


def _on_request_started(**_: Any) -> None:
    global _has_served
    _has_served = True
    request_started.disconnect(_on_request_started)


request_started.connect(_on_request_started)

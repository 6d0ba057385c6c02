"""Starts and ends the batching of cache fills in each Flask request. A fill is a `set` of a key that the request has
found missing. Fills are buffered from after the session is opened until the view has returned.
"""

from __future__ import annotations

from typing import Any

from flask import Flask, after_this_request, got_request_exception, request, request_started, request_tearing_down

from geraft.calls.waiting_writes import end_waiting
from geraft.frameworks.fills import begin_fills

batching_names: set[str] = set()
"""The names of the caches of this process that have the option batch_fills."""


def batch_fills_of(name: str) -> None:
    """Let requests collect fills from now on. Signals mark the requests, because a cache need not have a site yet."""
    batching_names.add(name)
    request_started.connect(_begin)
    got_request_exception.connect(_end)  # a debugger may keep the request from being torn down
    request_tearing_down.connect(_end)


def _begin(app: Flask, **_: Any) -> None:
    is_websocket = request.environ.get("HTTP_UPGRADE", "").lower() == "websocket"  # a GET that lasts, and may write
    if begin_fills(None if is_websocket else request.method) is not None:
        after_this_request(_end_before_session_is_saved)


def _end_before_session_is_saved[T](response: T) -> T:
    end_waiting()
    return response


def _end(app: Flask, **_: Any) -> None:
    end_waiting()

"""Signatures of users' functions, whose annotations may contain undefined names."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from typing import Any


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Return inspect.signature(function), with forward references in place of undefined names.

    From Python 3.14 on, inspect.signature evaluates annotations, and raises NameError by default.
    """
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        return inspect.signature(function, annotation_format=Format.FORWARDREF)
    return inspect.signature(function)

"""Signatures of users' functions, whose annotations may contain undefined names."""

from __future__ import annotations

import inspect
from annotationlib import Format
from collections.abc import Callable
from typing import Any


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Return inspect.signature(function), with forward references in place of undefined names.

    By default, inspect.signature evaluates annotations, and raises NameError.
    """
    return inspect.signature(function, annotation_format=Format.FORWARDREF)

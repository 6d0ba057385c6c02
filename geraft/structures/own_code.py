"""The boundary between the structures and Python code that calls them directly: a subclass, or a test.

A value that both sides refer to could be changed in place behind a snapshot or a hash, and would no longer be shared
after a restart. So values are copied when they cross the boundary, as they are for callers.

The app calls `Method.run`, with arguments that it has just decoded, and encodes the result at once. Python code calls
`Method.function`. So the copies are made in `function`, and cost the calls of clients nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from inspect import getattr_static
from typing import Any

from geraft.errors import ArgumentRefused
from geraft.objects.methods import Method
from geraft.structures.copies import COPIES_LEVEL, IMMUTABLE, copy_argument, copy_value
from geraft.structures.loans import Loans

IS_WRAPPED = "_geraft_is_own_command"


def is_built_in(function: Callable[..., Any]) -> bool:
    """Return whether a method belongs to this package, and not to a user's subclass."""
    return function.__module__.startswith("geraft.structures.")


def add_boundary(kind: Any) -> None:
    """Wrap the methods of a new subclass of StructureState."""
    for attribute, method in kind._geraft_methods.items():
        if not is_built_in(method.function):
            if method.noun == "command":
                method.run = _as_own_command(method.run)
        elif attribute in vars(kind) and method.function is method.run:
            method.function = _with_copies(method)
    time_passed = getattr_static(kind, "time_passed")
    if not is_built_in(time_passed) and not hasattr(time_passed, IS_WRAPPED):
        kind.time_passed = _as_own_command(time_passed)


def _with_copies(method: Method[..., Any]) -> Callable[..., Any]:
    run, stores = method.run, method.noun == "command"

    @wraps(run)
    def call(state: Any, /, *args: Any, **kwargs: Any) -> Any:
        if state._geraft_loans is not None:
            return state._geraft_loans.call(method, args, kwargs)
        if stores and (kwargs or not IMMUTABLE.issuperset(map(type, args))):
            args = (*map(copy_argument, args),)
            kwargs = {name: copy_argument(value) for name, value in kwargs.items()}
        result = run(state, *args, **kwargs)
        return result if type(result) in IMMUTABLE else copy_value(result)

    return call


def _as_own_command(run: Callable[..., Any]) -> Callable[..., Any]:
    """Return the function with the beginning and the end of a user's command around it."""
    if hasattr(run, IS_WRAPPED):
        return run

    @wraps(run)
    def call(state: Any, *arguments: Any) -> Any:
        # A method of a mixin may belong to other objects too, and time_passed may call that of its base class.
        if getattr(state, "_geraft_windows", ()) is not None:
            return run(state, *arguments)
        if state._geraft_initial_attributes is None:
            state._geraft_initial_attributes = frozenset(vars(state))
        state._geraft_windows = {}
        if state.context.feature_level < COPIES_LEVEL:
            state._geraft_loans = Loans(state)
        try:
            return run(state, *arguments)
        except ArgumentRefused as error:
            # The app would take an error of geraft for one of this node, and apply the entry again for ever.
            raise TypeError(str(error)) from error
        finally:
            loans, state._geraft_loans, state._geraft_windows = state._geraft_loans, None, None
            if loans is not None:
                loans.end()

    setattr(call, IS_WRAPPED, True)
    return call

"""Runs `migrate` under the cluster's lock for migrations.

Django has no hook around that command, so this module wraps its method. A command of the same name would not do: only
one application's command is used, and the subclasses of other packages derive from Django's own.
"""

from __future__ import annotations

from contextlib import closing
from functools import wraps
from typing import Any

from django.core.management.commands.migrate import Command
from django.db import connections

from geraft import db

_unlocked_handle = Command.handle


@wraps(_unlocked_handle)
def _handle(command: Command, *arguments: Any, **options: Any) -> Any:
    wrapper = connections[options["database"]]
    if not getattr(wrapper, "is_replicated", False) or _only_reports(options):
        return _unlocked_handle(command, *arguments, **options)
    if wrapper.in_atomic_block:  # the plan and the migrations are one serializable transaction, which needs no lock
        with wrapper.wrap_database_errors:
            wrapper.connection.deferred.begin()
        return _unlocked_handle(command, *arguments, **options)
    name = wrapper.get_connection_params()["name"]
    # Django's own connection begins with a query, which would not wait for machines that start later.
    with wrapper.wrap_database_errors, closing(db.connect(wrapper.store(), name)) as bare, db.migration_lock(bare):
        return _unlocked_handle(command, *arguments, **options)


def _only_reports(options: dict[str, Any]) -> bool:
    return bool(options.get("plan") or options.get("check_unapplied")) and not options.get("prune")


Command.handle = _handle

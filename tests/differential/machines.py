"""The state machines under test."""

from __future__ import annotations

from differential.database_calls import DatabaseCalls
from differential.database_replicas import DATABASE_REPLICAS
from differential.entries import Machine
from differential.kv_calls import KeyValueCalls
from differential.object_calls import ObjectCalls
from differential.plain_object_calls import EncodedLedgerCalls, LedgerCalls
from differential.sql_calls import SqlCalls
from differential.structure_calls import StructureCalls
from differential.subclass_calls import ShopCalls
from geraft.objects.calls import read_answer
from geraft.sql.app import DatabaseApp


def object_machine(name: str, calls: type[ObjectCalls]) -> Machine:
    return Machine(name, calls.make_app, calls, calls.read_state, read_answer)


MACHINES = {
    machine.name: machine
    for machine in (
        object_machine("objects", LedgerCalls),
        object_machine("own-snapshots", EncodedLedgerCalls),
        object_machine("structures", StructureCalls),
        object_machine("subclass", ShopCalls),
        Machine("kv", KeyValueCalls.make_app, KeyValueCalls, KeyValueCalls.read_state, KeyValueCalls.decode),
        Machine("sql", DatabaseApp, SqlCalls, SqlCalls.read_state, SqlCalls.decode),
        Machine(
            "databases",
            DatabaseCalls.make_app,
            DatabaseCalls,
            DatabaseCalls.read_state,
            DatabaseCalls.decode,
            DATABASE_REPLICAS,
        ),
    )
}

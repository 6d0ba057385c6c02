"""Replicated objects: classes whose methods are the commands of a cluster.

replicated  ReplicatedObject, and the objects that stand for one in a cluster
context     Context: time, random numbers, new ids and the index, for what commands do
methods     command and query, and what their methods are on a plain object
registry    register_type: dataclasses and enums that may stand in calls and states
values      Python values as MessagePack
calls       calls and answers as bytes
history     method_calls: the calls that stand in a log, as feeds give them
link        how calls reach a node or a client
versions    which version of a command callers use while nodes get a newer class
command_future the answer of a call whose caller does not wait
batch_sender how such calls go out
app         ObjectApp, which runs the object on a node
factory     from a class or function to an app, and from a node to the object
snapshots   its state as bytes

The first four are light; the others are loaded with the first object that is opened.
"""

from __future__ import annotations

from geraft.objects.methods import command, query
from geraft.objects.registry import register_type
from geraft.objects.replicated import ReplicatedObject

TYPE_CHECKING = False
if TYPE_CHECKING:
    from geraft.objects.history import MethodCall, method_calls

__all__ = ["MethodCall", "ReplicatedObject", "command", "method_calls", "query", "register_type"]

if not TYPE_CHECKING:
    from geraft.common.lazy import lazily

    __getattr__, __dir__ = lazily(globals(), {"geraft.objects.history": ["MethodCall", "method_calls"]})

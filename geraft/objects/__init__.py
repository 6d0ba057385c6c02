"""Replicated objects: classes whose methods are the commands and queries of a cluster.

For users; imported with the package:

replicated  ReplicatedObject, and the stand-in objects through which callers reach the replicated state
context     Context: log time, random numbers, new ids and the log index, for use in commands
methods     the decorators command and query, and their behaviour on a plain object
registry    register_type: dataclasses and enums that may be arguments, results and state

Loaded with the first object that is opened:

values          serialisation of Python values as MessagePack
plain_values    conversion of enums, lazy text and other subclasses to built-in types, for names and tasks
bounded         deserialisation of untrusted values, with bounded cost
probing         detection of keys that are chosen to make Python's dicts and sets slow
calls           encoding of method calls and their results
history         method_calls: decodes the commands that feeds return
link            ClusterLink: sends calls to the cluster, through a node or a client
versions        what callers know about the commands that the leader has
abilities       the methods and types that a process supports, for ranking the processes of a directory
edit_check      warns about an edited class that a running node does not use
class_outline   compares two definitions of a class, to detect an edit within one process
command_future  CommandFuture: the pending result of an asynchronous command
batch_sender    BatchSender: sends asynchronous commands in batches
app             ObjectApp: runs the object as the state machine of a node
app_view        AppView: what the node's hooks may use of that app
extension       ObjectExtension: the hooks by which the node serves the object
state_machine/  the parts of ObjectApp: dispatch, undo, snapshots and hashes
outcomes/       the format of a command's outcome, and the stored values that it changes
turns           Turns: when the leader runs the user's commands, and appends their outcomes
old_data/       opens the data of releases whose nodes all ran these commands
stored_log      reads the commands in the log of a starting node
name_guard      NameGuard: refuses the data of a class with another name
default_hash    the state hash of a class that defines none
zones           the encoding of times with a named zone
lazy_types      finds a registered type behind a lazy import
added_fields    finds stored dataclasses that lack a field without a fixed default
defaults        Defaults: the values that a node gives to the added fields of stored dataclasses
defaults_keeper DefaultsKeeper: stores these values beside the log, and in it
omitted         log entries that an operator excludes on all nodes, as no node can apply them
factory         creates the app for a node, and the object for a caller
snapshots       serialisation of the object's state
"""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from geraft.objects.history import MethodCall, method_calls
    from geraft.objects.methods import command, query
    from geraft.objects.registry import register_type
    from geraft.objects.replicated import ReplicatedObject

__all__ = ["MethodCall", "ReplicatedObject", "command", "method_calls", "query", "register_type"]

if not TYPE_CHECKING:
    from geraft.common.lazy import lazy_exports

    # An import of a module locks it, and then waits for its package. If the package imported that module in turn, two
    # threads that first use geraft at the same time would deadlock.
    __getattr__, __dir__ = lazy_exports(
        globals(),
        {
            "geraft.objects.history": ["MethodCall", "method_calls"],
            "geraft.objects.methods": ["command", "query"],
            "geraft.objects.registry": ["register_type"],
            "geraft.objects.replicated": ["ReplicatedObject"],
        },
    )

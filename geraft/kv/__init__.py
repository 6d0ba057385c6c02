"""A replicated key-value store: the app that demo, serve, tests and benchmarks share.

app         KeyValueApp, a SimpleRaftApp over a dict
commands    what it understands, as bytes, and what it answers
watching    watch: what changes under a prefix
"""

TYPE_CHECKING = False
if TYPE_CHECKING:
    from geraft.kv.app import KeyValueApp
    from geraft.kv.commands import (
        CommandReply,
        compare_and_set,
        decode_command_reply,
        decode_pairs,
        decode_value,
        delete,
        get,
        list_pairs,
        put,
    )
    from geraft.kv.watching import watch

__all__ = [
    "CommandReply",
    "KeyValueApp",
    "compare_and_set",
    "decode_command_reply",
    "decode_pairs",
    "decode_value",
    "delete",
    "get",
    "list_pairs",
    "put",
    "watch",
]

if not TYPE_CHECKING:
    from geraft.common.lazy import lazily

    __getattr__, __dir__ = lazily(
        globals(),
        {
            "geraft.kv.app": ["KeyValueApp"],
            "geraft.kv.commands": [
                "CommandReply",
                "compare_and_set",
                "decode_command_reply",
                "decode_pairs",
                "decode_value",
                "delete",
                "get",
                "list_pairs",
                "put",
            ],
            "geraft.kv.watching": ["watch"],
        },
    )

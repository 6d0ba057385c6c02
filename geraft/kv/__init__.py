"""A replicated key-value store: the state machine of `geraft serve` and `geraft demo`, and of tests and benchmarks.

app        KeyValueApp, a SimpleRaftApp over a dict
commands   encoding of its commands, queries and replies
key_index  the keys in order, for lists
listing    read_pairs: an iterator over any number of keys, read in pages
snapshots  the values after one entry, encoded while later commands change them
sorting    sorted_parts: sorts the keys in short steps
watching   watch: an iterator over the changes below a prefix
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
    from geraft.kv.listing import read_pairs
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
    "read_pairs",
    "watch",
]

if not TYPE_CHECKING:
    from geraft.common.lazy import lazy_exports

    __getattr__, __dir__ = lazy_exports(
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
            "geraft.kv.listing": ["read_pairs"],
            "geraft.kv.watching": ["watch"],
        },
    )

"""How a WrongKind travels from the nodes to the caller.

Nodes store and return only the text of a refusal, without its exception class. This format can't change, because the
result of a log entry must be the same in all releases. The class is therefore encoded as a tag before the message.
"""

from __future__ import annotations

from geraft.errors import Refused, WrongKind

TAG = "wrong kind: "
"""The prefix that marks the text of a refusal as a WrongKind. It is part of stored results, so never change it."""


def wrong_kind(message: str) -> WrongKind:
    """Return a WrongKind with the tagged message, for a command or query to raise."""
    return WrongKind(TAG + message)


def decode_wrong_kind(refusal: Refused) -> WrongKind | None:
    """Return the WrongKind that a tagged refusal encodes, with the tag removed; None if the refusal has no tag."""
    text = str(refusal)
    return WrongKind(text.removeprefix(TAG)) if text.startswith(TAG) else None

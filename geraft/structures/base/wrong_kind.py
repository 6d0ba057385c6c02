"""How a WrongKind travels from the nodes to the caller.

Nodes store and return only the text of a refusal, without its class, and that result of an entry must be the same in
all releases. So the class is encoded as a tag before the message.
"""

from __future__ import annotations

from geraft.errors import Refused, WrongKind

TAG = "wrong kind: "
"""Part of the stored format of results: never change it."""


def wrong_kind(message: str) -> WrongKind:
    """Return the error for a command or query to raise."""
    return WrongKind(TAG + message)


def decode_wrong_kind(refusal: Refused) -> WrongKind | None:
    """Return the error for the caller, without the tag; None for any other refusal."""
    text = str(refusal)
    return WrongKind(text.removeprefix(TAG)) if text.startswith(TAG) else None

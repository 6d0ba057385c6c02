"""Access rules: which keys each client may read and write. They are part of the replicated state.

A rule lists the key prefixes that one client may read and write, and denies it all other keys. A client without a rule
may do everything that its role allows, and admins and members are never restricted by rules. Nodes enforce the rules in
runtime/key_authorizer.py.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from geraft.common.app_base import optional_attribute
from geraft.errors import AccessDenied, ConfigError, Refused
from geraft.names import abridged, check_text, printable
from geraft.pb import geraft_pb2 as pb

EVERYBODY = "*"
"""Client name of the rule for all clients that have no rule of their own."""
RULES_MAX = 1000
"""Limit of rules per cluster, as every snapshot contains them all."""
PREFIXES_MAX = 100
"""Limit of prefixes for reading, and for writing, in one rule."""
CHARACTERS_MAX = 1000
"""Longest name of a client, and longest prefix."""


class Key(NamedTuple):
    """A key that a request uses.

    begins: whether the key is a prefix, so that the request uses all keys that begin with it.
    writes: whether the request may change these keys.
    """

    name: str
    writes: bool = False
    begins: bool = False


_ALL_KEYS_ON_TRIAL = Key("", writes=True, begins=True)
"""The key of a command that geraft's clients try, and replace with a narrower one if it is refused. A node does not log
such a refusal."""

KeysOf = Callable[[bytes, bool], Sequence[Key] | None]
"""A function (request, is_command) that returns the keys that a request to an app uses, or None if it may use any
key.

It is called on the gevent hub of a node, so it must do nothing but parse the request.
"""


def keys_reader(app: Any) -> KeysOf:
    """Return the function that finds the keys in requests to this RaftApp.

    If the app has no method `keys_of`, every request counts as one that may use any key.
    """
    adapted = optional_attribute(app, "app")
    return optional_attribute(adapted, "keys_of") or optional_attribute(app, "keys_of") or _unknown


def _unknown(request: bytes, is_command: bool) -> None:
    return None


class AccessRule(NamedTuple):
    """Rule for one client.

    client: the client's name, or "*" for all clients without a rule of their own.
    read, write: key prefixes. The client may read the keys that match `read`, and may both read and write those that
    match `write`. "" stands for all keys.
    """

    client: str
    read: tuple[str, ...] = ()
    write: tuple[str, ...] = ()

    def __str__(self) -> str:
        given = [f"{does} {', '.join(map(repr, keys))}" for does, keys in zip(("read", "write"), self[1:], strict=True)]
        may = " and ".join(each for each, keys in zip(given, self[1:], strict=True) if keys)
        return f"{printable(self.client)} may {may or 'read and write no key'}"


def checked_rule(client: str, read: Iterable[str] = (), write: Iterable[str] = ()) -> AccessRule:
    """Return an AccessRule. Raises ConfigError if a name or the number of prefixes is invalid."""
    if isinstance(read, str) or isinstance(write, str):
        raise ConfigError("read and write must be lists of prefixes, not a single string")
    rule = AccessRule(client, tuple(dict.fromkeys(read)), tuple(dict.fromkeys(write)))
    if not client:
        raise ConfigError('name the client, as in its certificate, or "*" for all clients without a rule')
    for text in (client, *rule.read, *rule.write):
        if len(check_text(text, "a name or a prefix")) > CHARACTERS_MAX:
            raise ConfigError(f"a name or a prefix has at most {CHARACTERS_MAX} characters, not {abridged(text)}")
    if max(len(rule.read), len(rule.write)) > PREFIXES_MAX:
        raise ConfigError(
            f"a rule has at most {PREFIXES_MAX} prefixes for reading and as many for writing: use common prefixes"
        )
    return rule


def encode_rule(rule: AccessRule) -> pb.AccessRule:
    return pb.AccessRule(client=rule.client, read=rule.read, write=rule.write)


def decode_rule(record: pb.AccessRule) -> AccessRule:
    return AccessRule(record.client, tuple(record.read), tuple(record.write))


class AccessRules:
    """All rules of the cluster as of one log entry. Immutable, so any thread may use it."""

    def __init__(self, rules: Mapping[str, AccessRule]) -> None:
        self._rules = dict(rules)

    def __iter__(self) -> Any:
        """Iterate over the rules in the order of client names."""
        return iter(sorted(self._rules.values()))

    def refuses_feed(self, client: str, name: str) -> AccessDenied | None:
        """Return the error to raise if the client may not read the named feed; None if it may.

        Reading a named feed requires the right to write a key of the same name. The reason is that each reader moves
        the feed's shared position, which could make another reader miss commands. A feed without a name has no position
        in the cluster.
        """
        refusal = self.refusal(client, (Key(name, writes=True),), is_command=True)
        if refusal is None:
            return None
        return AccessDenied(
            f"client {printable(client)} may not read the feed {name!r}, which moves the position of the feed: that"
            f" requires a rule that permits it to write {name!r} (geraft access)"
        )

    def refusal(self, client: str, keys: Sequence[Key] | None, *, is_command: bool) -> AccessDenied | None:
        """Return the error to raise if the client may not make a request that uses these keys; None if it may.

        keys: the keys of the request, or None if it may use any key (see KeysOf).
        """
        rule = self._rules.get(client) or self._rules.get(EVERYBODY)
        if rule is None:
            return None
        for key in (Key("", is_command, begins=True),) if keys is None else keys:
            if not key.name.startswith(rule.write if key.writes else rule.read + rule.write):
                does = "write" if key.writes else "read"
                what = f"all keys that begin with {key.name!r}" if key.begins and key.name else repr(key.name)
                if key.begins and not key.name:
                    what = "all keys"
                return AccessDenied(
                    f"client {printable(client)} may not {does} {what}: that requires a rule that permits it"
                    " (geraft access)"
                )
        return None


def changed(rules: AccessRules | None, record: pb.AccessRule) -> AccessRules | Refused | None:
    """Return the rules after applying the record, which sets or deletes one rule; None if no rule is left.

    Returns a Refused if there would be more than RULES_MAX rules.
    """
    known = {} if rules is None else {rule.client: rule for rule in rules}
    if record.dropped:
        known.pop(record.client, None)
    elif record.client not in known and len(known) >= RULES_MAX:
        # This text is the answer to a log entry, so it never changes.
        return Refused(f"there are {RULES_MAX} rules for clients, as many as may be: drop those that nobody needs")
    else:
        known[record.client] = decode_rule(record)
    return AccessRules(known) if known else None


def encode_rules(rules: AccessRules | None) -> list[pb.AccessRule]:
    return [] if rules is None else [encode_rule(rule) for rule in rules]


def decode_rules(records: Iterable[pb.AccessRule]) -> AccessRules | None:
    known = {record.client: decode_rule(record) for record in records}
    return AccessRules(known) if known else None

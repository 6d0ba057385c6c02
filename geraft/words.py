"""Describes commands as readable text, for logs, audit trails and web pages."""

from __future__ import annotations

from geraft.names import printable
from geraft.pages.commands import DESCRIPTION_BYTES_MAX, MARK, Kind, decode_request, is_database_request

DATABASE_COMMANDS = {
    Kind.QUERY: "query",
    Kind.ACQUIRE: "acquire the write lease",
    Kind.RENEW: "renew the write lease",
    Kind.RELEASE: "release the write lease",
    Kind.STAGE: "stage pages",
    Kind.COMMIT: "commit",
}


def in_words(command: bytes) -> str | None:
    """Describe a command of the key-value store, a replicated object, geraft.sql or geraft.db. A command that is
    printable text is returned as it is.

    Returns None if the command has a format that only your state machine can decode. The function needs neither the
    state machine nor its class.
    """
    from geraft.kv.commands import describe_command

    if is_database_request(command):
        return _describe_database_command(command)
    if (words := describe_command(command)) is not None:
        return words
    if command.startswith(b"\xc1oc"):  # looks like the outcome of a call, whose decoder is imported only here
        from geraft.objects.outcomes.entries import is_outcome, read_outcome

        if is_outcome(command):
            outcome = read_outcome(command)
            if not outcome.call:
                return "a call that was too large" if outcome.answer else "changes by time_passed or __init__"
            command = outcome.call
    if command[1:2] == b"\xc4":  # looks like a call of a replicated object, whose decoder is imported only here
        from geraft.objects.calls import describe_call

        if (call := describe_call(command)) is not None:
            return printable(call)
    elif command[:1] and 0x91 < command[0] < 0xA0:  # looks like a list of SQL statements
        from geraft.sql.statements import MalformedStatements, read_statements

        try:
            statements = read_statements(command)
        except MalformedStatements:
            pass
        else:
            return printable("; ".join(f"{one.sql} {one.parameters or ''}".rstrip() for one in statements))
    try:
        text = command.decode()
    except UnicodeDecodeError:
        return None
    return text if text.isprintable() else None


def is_database_bookkeeping(command: bytes) -> bool:
    """Return whether this is a command of geraft.db that does not commit a transaction. An example is a command that
    manages whose turn it is to write (the write lease).

    When you read a feed, skip the commands for which this function returns True. One command then remains for each
    transaction.
    """
    return is_database_request(command) and not command.startswith(MARK + bytes([Kind.COMMIT]))


def _describe_database_command(command: bytes) -> str:
    """Describe a command of geraft.db without its pages. The SQL can't be shown, as the log does not contain it."""
    try:
        kind, name, _, body_at = decode_request(command)
    except ValueError:
        return "invalid command of a database"
    words = f"database {name}: {DATABASE_COMMANDS[kind]}"
    if kind is Kind.ACQUIRE:
        writer = command[body_at : body_at + DESCRIPTION_BYTES_MAX].decode(errors="replace")
        return f"{words} for {printable(writer)}"
    return f"{words} ({len(command)} bytes)" if kind in (Kind.STAGE, Kind.COMMIT) else words

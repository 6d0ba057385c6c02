"""Readable text for commands, for logs, audits and web pages."""

from __future__ import annotations

from geraft.names import printable


def in_words(command: bytes) -> str | None:
    """Describe a command of the key-value store, of a replicated object or of geraft.sql, or return it if it is text.

    None for other bytes, which only the app can decode. Needs neither the app nor its class.
    """
    from geraft.kv.commands import describe_command

    if (words := describe_command(command)) is not None:
        return words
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

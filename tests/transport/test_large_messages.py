"""Entries beyond message_bytes_max are accepted from members, and from no other peer."""

from __future__ import annotations

import pytest
from transport_harness import Peer, batch, wait_until

from geraft import Config
from geraft.core.messages import AppendEntries
from geraft.errors import ConfigError

MIB = 1024 * 1024
CONFIG = Config(message_bytes_max=3 * MIB)


@pytest.mark.slow
def test_only_members_may_send_entries_beyond_the_limit() -> None:
    with Peer("n1", config=CONFIG) as n1, Peer("n2", config=CONFIG) as n2:
        large = n1.append(batch(size=8 * MIB))
        n1.transport.set_peers({"n2": n2.address})

        def arrives() -> bool:
            n1.transport.send("n2", n1.heartbeat(1))
            n1.transport.send("n2", large)
            return bool(n2.got(AppendEntries))

        wait_until(arrives)
        assert n2.got(AppendEntries)[0] == large
        assert n1.transport.command_bytes_max == CONFIG.largest_command_bytes, "no further such command is accepted"

    with Peer("n1", config=CONFIG) as n1, Peer("n2", config=CONFIG) as n2:
        n2.member_ids = {"n2", "n3"}
        n1.transport.set_peers({"n2": n2.address})

        def is_cut_off() -> bool:
            n1.transport.send("n2", large)
            return n1.has_event("disconnected", "n2")

        wait_until(is_cut_off)
        assert n2.got(AppendEntries) == []


def test_the_error_for_a_large_message_names_a_valid_setting() -> None:
    with pytest.raises(ConfigError, match="set both when the node starts"):
        Config(message_bytes_max=3 * MIB, command_bytes_max=3 * MIB)

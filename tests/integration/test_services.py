"""A program of docs/toolkit/experimental.md: a user's own service and a node on one port, in three processes."""

from __future__ import annotations

import time
from pathlib import Path

import grpc
import pytest
from host_processes import Process, end_program, line_of, start_program
from manual_pages import readme_code

from geraft.client import Client
from geraft.testing.cluster import free_addresses, wait_until

pytestmark = pytest.mark.slow  # real processes

ROOT = Path(__file__).resolve().parent.parent.parent


def add(address: str, number: int) -> int:
    """Repeat the call if it failed and certainly had no effect."""
    deadline = time.monotonic() + 60
    with grpc.insecure_channel(address) as channel:
        while True:
            try:
                return int(channel.unary_unary("/example.Counter/Add")(b"%d" % number, timeout=90, wait_for_ready=True))
            except grpc.RpcError as error:
                if error.code() is not grpc.StatusCode.UNAVAILABLE or time.monotonic() > deadline:
                    raise
                time.sleep(0.1)


@pytest.mark.real_limits("member_patience_seconds")  # over gRPC, only its silence shows that a leader has ended
def test_three_processes_one_of_them_patched(tmp_path: Path) -> None:
    code = readme_code("make_raft_service", ROOT / "docs" / "toolkit/experimental.md")
    (tmp_path / "counter.py").write_text(readme_code("# counter.py", ROOT / "docs" / "toolkit/state-machine.md"))
    program = tmp_path / "counter_server.py"
    program.write_text(code.replace(", timeout_seconds=5.0", ""))  # the default is patient
    members = dict(zip(["n1", "n2", "n3"], free_addresses(3), strict=True))
    processes: dict[str, Process] = {}
    try:
        for id in members:
            arguments = [id, *(f"{member}={address}" for member, address in members.items())]
            processes[id] = start_program(program, *arguments, patched=id == "n2", directory=tmp_path)
        for process in processes.values():
            assert line_of(process) == "ready\n"
        assert [add(address, 1) for address in members.values()] == [1, 2, 3]
        with pytest.raises(grpc.RpcError) as raised:
            add(members["n1"], 2**63)
        assert raised.value.code() is grpc.StatusCode.INVALID_ARGUMENT
        processes["n1"].kill()
        with Client([members["n2"], members["n3"]]) as client:
            wait_until("another leads", lambda: client.cluster_info().leader_id in ("n2", "n3"))
        assert [add(members[id], 10) for id in ("n2", "n3", "n2")] == [13, 23, 33]
        for id in ("n2", "n3"):
            ending = processes[id]
            assert ending.stdin is not None
            ending.stdin.write("\n")
            ending.stdin.flush()
            assert ending.wait(30) == 0, f"{id} exits without a kill"
    finally:
        for process in processes.values():
            end_program(process)

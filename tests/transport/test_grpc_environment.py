"""gRPC reads its environment variables once in a process. geraft sets them just before that, not when it is
imported."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parent.parent.parent

SPY = """
import os, grpc

def tell_of(make):
    def recording(*args, **options):
        print(os.environ.get("GRPC_ENABLE_FORK_SUPPORT"), flush=True)
        os._exit(0)
    return recording

grpc.insecure_channel, grpc.server = map(tell_of, (grpc.insecure_channel, grpc.server))
"""

CLIENT = """
from geraft import Client
from geraft.client.server_connections import ServerConnection
ServerConnection.send_unary = lambda *_: False  # over gRPC, as to a server without frames
Client("127.0.0.1:1").status("127.0.0.1:1")
"""
NODE = """
import socket
from geraft import MemoryStorage, RaftNode, to_raft_app
from geraft.kv import KeyValueApp
bootstrap = {"n1": "127.0.0.1:7001"}
node = RaftNode(to_raft_app(KeyValueApp()), MemoryStorage(), id="n1", listen="127.0.0.1:0", bootstrap=bootstrap)
host, port = node.start().address.split(":")
caller = socket.create_connection((host, int(port)))
caller.send(b"PRI * HTTP/2.0\\r\\n\\r\\nSM\\r\\n\\r\\n")  # gRPC begins with the first who speaks it
caller.recv(1)
"""
SERVER_OF_THE_HOST = """
from geraft import raft_server_options
from geraft.service import grpc_executor
grpc.server(grpc_executor(), options=raft_server_options())
"""


def output_of(program: str, **variables: str) -> str:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GRPC_")}
    ended = subprocess.run(
        [sys.executable, "-c", program],
        env={**environment, "PYTHONPATH": str(ROOT), **variables},
        capture_output=True,
        text=True,
        timeout=200,
        check=False,
    )
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


@pytest.mark.parametrize("use", [CLIENT, NODE, SERVER_OF_THE_HOST], ids=["client", "node", "server of the host's"])
def test_grpcs_fork_support_is_disabled_before_grpc_loads(use: str) -> None:
    """If gRPC reads the setting too late, its fork handlers abort some children of the process."""
    assert output_of(SPY + use) == "0\n"


def test_environment_variables_of_the_application_are_kept() -> None:
    assert output_of(SPY + CLIENT, GRPC_ENABLE_FORK_SUPPORT="1") == "1\n"


@pytest.mark.interpreter
def test_a_child_forked_while_grpc_loads_can_load_it() -> None:
    """Importing gRPC takes a good part of a second, in the thread that needs it first."""
    program = """
import os, sys, threading, time
from geraft import Client
from geraft.common.forks import import_grpc
from geraft.transport.protocol.lazy_grpc import grpc
threading.Thread(target=import_grpc).start()
while "grpc" not in sys.modules:
    time.sleep(0.0001)
pid = os.fork()
if not pid:
    import faulthandler
    faulthandler.dump_traceback_later(100, exit=True)
    grpc.insecure_channel("127.0.0.1:1").close()
    os.write(1, b"it can")
    os._exit(0)
sys.exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
"""
    assert output_of(program) == "it can"


def test_no_import_changes_the_environment() -> None:
    """Child processes of the application would inherit the change."""
    program = """
import importlib, os, pkgutil
before = dict(os.environ)
import geraft
names = [module.name for module in pkgutil.walk_packages(geraft.__path__, "geraft.")]
for name in names:
    if name != "geraft.__main__":
        importlib.import_module(name)
print(len(names) > 100, {name for name in os.environ if os.environ[name] != before.get(name)})
"""
    assert output_of(program) == "True set()\n"


LATE_USE = """
from gevent import monkey
monkey.patch_all()
import sys
from geraft import Client
from geraft.threads.hub import acquire_hub
client = Client("127.0.0.1:1")
gateway = client._gateway
assert "grpc" not in sys.modules
{use}
from grpc._cython import cygrpc
print(cygrpc.g_gevent_threadpool.hub is gateway.connections.mode.hub.hub)
"""


@pytest.mark.parametrize(
    "use",
    ["acquire_hub()", "gateway.connections.mode.call(gateway.connection('127.0.0.1:1').channel.get)"],
    ids=["node", "channel"],
)
def test_hub_of_a_patched_client_gets_grpc_at_its_first_use(use: str) -> None:
    assert output_of(LATE_USE.format(use=use)) == "True\n"

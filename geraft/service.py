"""A node on a gRPC server that is yours, beside services of your own, on one port.

    server = run_in_grpc(lambda: grpc.server(grpc_executor(), options=raft_server_options()))
    node = make_raft_service(server, app, storage, id="n1", address="10.0.0.1:7001", bootstrap={...})
    add_GreeterServicer_to_server(Greeter(node), server)
    server.add_insecure_port("10.0.0.1:7001")
    node.start()
    run_in_grpc(server.start)

docs/services.md has the whole of it. In an unpatched process run_in_grpc only calls what it is given.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from concurrent import futures
from typing import Any, TypeVar

import grpc
from gevent import monkey

from geraft.app import RaftApp
from geraft.common.forks import set_environment, use_grpc
from geraft.config import Config
from geraft.errors import ConfigError
from geraft.node.raft_node import RaftNode
from geraft.security.tls import Credentials, Tls, checked_tls
from geraft.storage.base import RaftStorage
from geraft.threads.hub import HubThread, acquire_hub
from geraft.threads.native import fork_generation
from geraft.threads.user_hub import in_host
from geraft.transport.grpc_mode import GreenletExecutor, ThreadExecutor
from geraft.transport.grpc_server import server_options
from geraft.transport.limits import Rooms
from geraft.transport.server import REFUSALS_MAX

T = TypeVar("T")

_hub: tuple[int, HubThread] | None = None  # of a patched process, with the fork that it belongs to


def make_raft_service(
    server: grpc.Server,
    app: RaftApp,
    storage: RaftStorage,
    *,
    id: str,
    address: str,
    bootstrap: Mapping[str, str] | None = None,
    cluster_name: str = "",
    join: Iterable[str] | None = None,
    learner: bool = False,
    config: Config | None = None,
    tls: Tls | str | os.PathLike[str] | None = None,
) -> RaftNode:
    """A node whose RPCs the server serves, beside whatever else it serves; to be started like any other node.

    server: not started yet, made with raft_server_options(); you start and stop it. address: "host:port" under which
    the server will be reached. tls: the server must listen by raft_server_credentials(tls) then. All else is as for
    RaftNode; with join, start the server before the node, as the leader must reach it. Before the node starts and after
    it stopped, the server answers calls to it with NodeStopped. Stop the node before the server, so that leadership is
    handed over.

    Where something can be seen to be missing it is logged: too few threads, or a server that refuses large messages.
    """
    return RaftNode(
        app,
        storage,
        id=id,
        listen=address,
        bootstrap=bootstrap,
        cluster_name=cluster_name,
        join=join,
        learner=learner,
        config=config,
        tls=tls,
        server=server,
    )


def raft_server_options(config: Config | None = None) -> list[tuple[str, Any]]:
    """Options that a gRPC server needs to serve a node: how large messages may be, and how often peers may ping."""
    set_environment()
    return list(server_options((config or Config()).message_bytes_max))


def raft_server_credentials(tls: Tls | str | os.PathLike[str]) -> grpc.ServerCredentials:
    """For add_secure_port of a server that serves a node with the same tls: callers must show a certificate of ca.crt.

    New files are used for connections that begin later. clients-ca.crt is not believed here. Your own services get
    whoever has such a certificate; who it is says context.auth_context().
    """
    given = checked_tls(tls)
    if given is None:
        raise ConfigError("name the credentials: a Tls, or the directory of its files")

    used: Credentials | None = None

    def newer() -> Any:
        nonlocal used
        if given.credentials is used:
            return None
        used = given.credentials
        return grpc.ssl_server_certificate_configuration([(used.key, used.certificate)], used.authorities)

    return grpc.dynamic_ssl_server_credentials(newer(), newer, require_client_authentication=True)


def grpc_executor(workers_max: int = Rooms(Config()).places_max + REFUSALS_MAX) -> futures.Executor:
    """What to make a gRPC server with: threads made when needed, which keep no interpreter from ending; greenlets in a
    patched process."""
    return GreenletExecutor() if _patched() else ThreadExecutor(workers_max)


def run_in_grpc(run: Callable[..., T], *args: Any, timeout_seconds: float = 30.0) -> T:
    """Call it where gRPC may be used, and give what it gives: here, or in a patched process on geraft's own hub.

    There gRPC belongs to one hub of the process: make, start and stop servers and channels through this. Blocks until
    it is done; raises what it raises, GrpcHubTaken, and GeraftError if it took longer than timeout_seconds.
    """
    if not _patched():
        use_grpc()
        return run(*args)
    global _hub
    if _hub is None or _hub[0] != fork_generation():
        _hub = (fork_generation(), acquire_hub())
    result: T = _hub[1].call(run, *args, timeout_seconds=timeout_seconds)
    return result


def run_in_host(run: Callable[..., T], *args: Any) -> T:
    """Call it where your views and your app run, and give what it gives: for methods of your gRPC services.

    In a patched process those methods run on geraft's own hub, in another thread than your site. gevent's locks, those
    of logging among them, lose wake-ups between the two: log, and take locks that your site takes, through this. Blocks
    until it is done, and raises what it raises. In an unpatched process it only calls the function.
    """
    result: T = in_host(run, *args)
    return result


def _patched() -> bool:
    return bool(monkey.is_module_patched("threading"))

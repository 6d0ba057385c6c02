"""Serve a node on your own gRPC server, beside your own services, on one port.

    server = run_in_grpc(lambda: grpc.server(grpc_executor(), options=raft_server_options()))
    node = make_raft_service(server, app, storage, id="n1", address="10.0.0.1:7001", bootstrap={...})
    add_GreeterServicer_to_server(Greeter(node), server)
    server.add_insecure_port("10.0.0.1:7001")
    node.start()
    run_in_grpc(server.start)

docs/toolkit/experimental.md has a complete example. In a process without gevent's patches, run_in_grpc just calls the
function.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from concurrent import futures
from typing import Any

import grpc
from gevent import monkey

from geraft.app import RaftApp
from geraft.common.forks import prepare_grpc, set_grpc_environment
from geraft.config import Config
from geraft.errors import ConfigError
from geraft.node.raft_node import RaftNode
from geraft.security.tls import Tls, TlsCredentials, checked_tls
from geraft.simple import SimpleRaftApp
from geraft.storage.base import RaftStorage
from geraft.threads.hub import HubThread, acquire_hub
from geraft.threads.native import fork_generation
from geraft.threads.user_hub import run_in_user_hub
from geraft.transport.protocol.grpc_mode import GreenletExecutor, ThreadExecutor
from geraft.transport.serving.grpc_server import server_options
from geraft.transport.serving.limits import ServerLimits
from geraft.transport.serving.server import REFUSALS_MAX

_hub: tuple[int, HubThread] | None = None  # in a patched process: fork generation, and the hub for gRPC


def make_raft_service(
    server: grpc.Server,
    app: RaftApp | SimpleRaftApp,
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
    """Return a node whose RPCs are served by your gRPC server. Start the node like any other.

    server: a gRPC server that was created with raft_server_options() and is not started yet. You start and stop it.
    address: the "host:port" at which other nodes reach the server.
    tls: the node's credentials. The server must then listen with raft_server_credentials(tls). With a secret, pass
    SecretTls(secret, member=id) to both functions.

    The other arguments are those of RaftNode. With `join`, start the server before the node, because the leader must be
    able to connect to it. Stop the node before the server, so that it can transfer leadership. While the node is not
    running, the server answers calls to it with NodeStopped.

    Logs a warning if the server has too few threads or rejects large messages, as far as that can be detected.

    Each member occupies two threads of the gRPC server. Each client stream, and each `Watch` call of the health
    service, occupies one thread. A warning is logged if the server's executor has fewer than 24 threads.

    The node serves grpc.health.v1.Health unless you call add_HealthServicer_to_server. For reflection, include
    "geraft.Raft" in the names that you pass to enable_server_reflection. To start again after a stop, create a new
    server and a new node.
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
    """Return the options that a gRPC server needs to serve a node: limits for message sizes and for pings of peers.

    By default gRPC rejects messages over 4 MiB and closes connections that ping often; members ping twice a second.
    """
    set_grpc_environment()
    return list(server_options((config or Config()).message_bytes_max))


def raft_server_credentials(tls: Tls | str | os.PathLike[str]) -> grpc.ServerCredentials:
    """Return the credentials to pass to add_secure_port of your gRPC server. Use the same `tls` as for the node.

    Callers need a certificate signed by ca.crt; clients-ca.crt is not accepted here. That holds for your own services
    too, which can read the identity of the caller from context.auth_context(). When the files change, new connections
    use the new ones.
    """
    given = checked_tls(tls)
    if given is None:
        raise ConfigError("tls is required: pass a Tls, or the directory of its files")

    used: TlsCredentials | None = None

    def newer() -> Any:
        nonlocal used
        if given.credentials is used:
            return None
        used = given.credentials
        return grpc.ssl_server_certificate_configuration([(used.key, used.certificate)], used.authorities)

    return grpc.dynamic_ssl_server_credentials(newer(), newer, require_client_authentication=True)


RPCS_MAX = ServerLimits(Config()).slots_max + REFUSALS_MAX
"""Maximum number of concurrent RPCs of a node. In an unpatched process each RPC uses one thread."""


def grpc_executor(workers_max: int = RPCS_MAX) -> futures.Executor:
    """Return an executor for a gRPC server.

    In an unpatched process it starts threads on demand, and they do not delay the exit of the interpreter. In a patched
    process it uses greenlets. If the process outlives the server, call the executor's `shutdown()` to end its threads.
    """
    return GreenletExecutor() if _patched() else ThreadExecutor(workers_max)


def run_in_grpc[T](run: Callable[..., T], *args: Any, timeout_seconds: float = 30.0) -> T:
    """Call the function where gRPC can be used: directly, or in a patched process on geraft's own hub.

    In a process patched by gevent, gRPC works on only one hub (event loop). So create, start and stop servers and
    channels through this function. Blocks until the function returns, and passes on its result or exception. Also
    raises GrpcHubTaken, and GeraftError after timeout_seconds.
    """
    if not _patched():
        prepare_grpc()
        return run(*args)
    global _hub
    if _hub is None or _hub[0] != fork_generation():
        _hub = (fork_generation(), acquire_hub())
    result: T = _hub[1].call(run, *args, timeout_seconds=timeout_seconds)
    return result


def run_in_host[T](run: Callable[..., T], *args: Any) -> T:
    """Call the function on the hub of your application. Use this in the methods of your own gRPC services.

    In a process patched by gevent, the methods of gRPC services run on geraft's own hub (event loop), in another thread
    than the application. A gevent lock that two hubs share may never wake a waiting greenlet. That includes the locks
    of `logging`. So use this function to log, and to take any lock that is shared with the application. Blocks until
    the function returns, and passes on its result or exception. In an unpatched process it just calls the function.
    """
    result: T = run_in_user_hub(run, *args)
    return result


def _patched() -> bool:
    return bool(monkey.is_module_patched("threading"))

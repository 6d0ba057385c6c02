"""The users of this machine that a node without credentials serves: its own user, the owner of its store, and root.

The port asks the kernel once for each TCP connection. Other users get only the health checks. The Unix socket needs no
such question, because the permissions of its file already restrict it (unix_socket.py).
"""

from __future__ import annotations

import os
from _socket import socket
from typing import Any

from geraft.common.platform import user_of_peer
from geraft.errors import AccessDenied
from geraft.transport.protocol import failures
from geraft.transport.protocol.lazy_grpc import grpc
from geraft.transport.protocol.rpcs import Context
from geraft.transport.serving.grpc_server import LazyGrpcServer
from geraft.transport.serving.health import HEALTH_SERVICE


class LocalUsers:
    """Decides which connections a port serves in full.

    owner: the id of the user that owns the node's store.
    health_server: the gRPC server for all other users, whose handlers are wrapped in HealthOnly.
    """

    def __init__(self, owner: int, health_server: LazyGrpcServer) -> None:
        self._owner = owner
        self.health_server = health_server

    def admits(self, sock: socket) -> bool:
        """Return whether the other end of a TCP connection belongs to an admitted user. Never blocks.

        Raises OSError if the other end has closed the connection.
        """
        return user_of_peer(sock) in (0, os.geteuid(), self._owner)


def other_user_refused() -> AccessDenied:
    """Return the error for a caller that is not admitted. It has the user's id, as looking up a name may block."""
    return AccessDenied(
        f"a node without a secret serves only its own user (uid {os.geteuid()}) and root: run this process as that"
        " user, or set GERAFT_SECRET (secret=) on all nodes and clients to the output of `geraft secret`"
    )


class HealthOnly(grpc.GenericRpcHandler):
    """Passes on the RPCs of the health service, and refuses all others."""

    def __init__(self, inner: grpc.GenericRpcHandler) -> None:
        self._inner = inner

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any] | None:
        method: Any = handler_call_details.method
        if method.startswith(f"/{HEALTH_SERVICE}/"):
            return self._inner.service(handler_call_details)
        return grpc.stream_stream_rpc_method_handler(_refuse_rpc)  # this type fits every RPC, as no message is read


def _refuse_rpc(requests: Any, context: Context) -> Any:
    failures.abort(context, other_user_refused())

"""gRPC, loaded at its first use: most nodes and clients use only frames.

gRPC takes 20 MB of memory, and a fifth of the start time of a program with a node. Import the name `grpc` from
this module in place of `import grpc`.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

from geraft.common.forks import import_grpc

if TYPE_CHECKING:
    import grpc as grpc
else:

    class _NeverRaised(Exception):
        """Stands in for gRPC's exceptions while gRPC is not loaded, so that an `except` clause does not load it."""

    class _Late:
        """Loads gRPC at the first access to one of its names."""

        GenericRpcHandler = object
        """Stand-in for gRPC's base class of handlers, which avoids loading gRPC. gRPC servers accept any object with
        a method `service`."""

        def __getattr__(self, name: str) -> Any:
            if name.startswith("__"):
                raise AttributeError(name)  # callers look for such names to inspect the type of an object
            if name in ("RpcError", "FutureCancelledError") and "grpc" not in sys.modules:
                return _NeverRaised
            found = self.__dict__[name] = getattr(import_grpc(), name)
            return found

    grpc = _Late()

"""gRPC, which is loaded when something of it is first used: most nodes and clients speak in frames alone.

It takes 20 MB, and a fifth of the time in which a program with a node starts.
`from geraft.transport.lazy_grpc import grpc` stands for `import grpc`.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any

from geraft.common.forks import load_grpc

if TYPE_CHECKING:
    import grpc as grpc
else:

    class _NeverRaised(Exception):
        """Stands for the errors of a library that is not loaded, so that an `except` for them doesn't load it."""

    class _Late:
        """Has what gRPC has."""

        GenericRpcHandler = object
        """Its servers take whatever has a method `service`."""

        def __getattr__(self, name: str) -> Any:
            if name.startswith("__"):
                raise AttributeError(name)  # whoever looks for these wants to know what kind of object this is
            if name in ("RpcError", "FutureCancelledError") and "grpc" not in sys.modules:
                return _NeverRaised
            found = self.__dict__[name] = getattr(load_grpc(), name)
            return found

    grpc = _Late()

"""NodeMethods: the methods that RaftNode and OpenedNode share in addition to those of ClusterMethods."""

from __future__ import annotations

from abc import abstractmethod
from types import TracebackType

from geraft.client.client import Client
from geraft.client.cluster_methods import ClusterMethods
from geraft.client.remote_route import RemoteRoute
from geraft.threads.per_process import ProcessLocal


class NodeMethods(ClusterMethods):
    """Methods that behave the same on a RaftNode and on an OpenedNode."""

    is_node = True

    def __init__(self) -> None:
        super().__init__()
        self._other_servers: ProcessLocal[Client] = ProcessLocal()
        """The client for calls to other servers than this node. It is created at the first such call."""

    @abstractmethod
    def stop(self, timeout_seconds: float | None = None) -> None:
        """Stop the node, or detach from it if it runs in another process."""

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.stop()

    def take_snapshot(self, timeout_seconds: float = 60.0, *, address: str = "") -> int:
        """Make a snapshot of the app's state on this node, or on the node at the address, and return its index.

        The app copies its state (copy_snapshot), or builds the snapshot from the log (fold_snapshot). If the app's
        state differs from the state of the majority, the node gets a snapshot from the leader instead.

        The snapshot has the entries that the node has applied. On a follower, they may lack a write that has just
        returned, so call wait_until_applied first if the snapshot must contain that write.

        Blocks until the snapshot is stored durably. If nothing was applied since the newest snapshot, returns the index
        of that snapshot; 0 if nothing was ever applied. Raises SnapshotFailed if the app could not make one, and
        OutcomeUnknown after the timeout.
        """
        return self._take_snapshot(address, timeout_seconds)

    @abstractmethod
    def make_client(self, *, exactly_once: bool = False) -> Client:
        """Return a client of the cluster, with the rights of this node. Close it after use."""

    def _remote(self) -> RemoteRoute:
        self._slot().call(lambda route: route.check())
        return self._other_servers.get(self.make_client)._remote()

    def _close_other_servers(self) -> None:
        client = self._other_servers.made()
        if client is not None:
            client.close()

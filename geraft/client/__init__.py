"""A blocking client of a cluster. The process needs neither a node nor monkey-patching.

client           Client: its connections, and the calls that only a client has
cluster_methods  the calls that Client, RaftNode and OpenedNode share, and their sessions; checks the arguments
route            Route: what carries those calls; RouteSlot: the route that one process uses at present
remote_route     RemoteRoute: the route to servers in other processes; retries what is safe to retry
retry            retry policy: which errors are retried, with which pauses, and until when
stuck_members    decides whether a read should leave a member whose applying has stalled
outages          fails the calls of web requests at once if the node has long been without a leader
session          exactly-once writes: numbers them, and repeats each until its outcome is known
write_batches    splitting and awaiting of many commands that are written together
membership       sends changes of the membership, and leadership transfers
rights           access rules for clients
backups          backups of a running cluster
channel          LeaderChannel: a gRPC channel that follows the leader, for services of the user

The gateway, through which a RemoteRoute reaches the servers, has these parts. Each uses only those below it.

gateway             Gateway: chooses the server for each call, and creates the other parts
checked_requests    CheckedRequests: unary requests that only a server of the client's cluster accepts
poller              Poller: checks in the background whether the leader and the unreachable servers are alive
leader_search       LeaderSearch: asks all servers for the leader at the same time
single_requests     RequestSender: sends one request to one server
server_connections  the connections to the servers, and the hub that runs them
cluster_view        ClusterView: the members, the leader, and the servers that are unreachable, full or stuck
binding             decides whether a server belongs to the cluster of the client
"""

TYPE_CHECKING = False
if TYPE_CHECKING:
    from geraft.client.client import Client

__all__ = ["Client"]

if not TYPE_CHECKING:
    from geraft.common.lazy import lazy_exports

    __getattr__, __dir__ = lazy_exports(globals(), {"geraft.client.client": ["Client"]})

"""A blocking client of a cluster. The process needs neither a node nor monkey-patching.

client           Client: its connections, and the calls that only a client has
cluster_methods  the calls that Client, RaftNode and OpenedNode share, and their sessions; checks the arguments
route            Route: what carries those calls; RouteSlot: the route that one process uses at present
remote_route     RemoteRoute: the route to servers in other processes; retries what is safe to retry
gateway          Gateway: finds the leader, and keeps the connections to the servers
binding          decides whether a server belongs to the cluster of the client
retry            retry policy: which errors are retried, with which pauses, and until when
outages          fails the calls of web requests at once if the node has long been without a leader
session          exactly-once writes: numbers them, and repeats each until its outcome is known
write_batches    splitting and awaiting of many commands that are written together
membership       sends changes of the membership, and leadership transfers
rights           access rules for clients
backups          backups of a running cluster
channel          LeaderChannel: a gRPC channel that follows the leader, for services of the user
"""

from geraft.client.client import Client

__all__ = ["Client"]

"""A blocking client of a cluster: no node in the process, no monkey-patching needed.

client   Client: apply, commit, read, status, cluster_info; retries what may be retried
channel  LeaderChannel: gRPC calls of the user's own, to whoever leads
gateway  Gateway: which servers there are, and which of them leads
backups  the state of a cluster, as the bytes of a file
retry    what is tried again, with which pauses, and until when
write_batches many commands that one caller hands in together
session  numbers the writes that are to be applied once, and sends them again
membership  what may be asked of the leader: other members, another leader
rights   rules for what other clients may do with keys
"""

from geraft.client.client import Client

__all__ = ["Client"]

"""Internal. Messages between the members of a cluster.

peer                 link to one other member: sends requests and checks replies
peer_streams         streams of a link: when they are opened and what they queue; their form over gRPC
peer_streams_frames  streams of a link in frames, the usual form
peer_inbound         messages from other members: who may send them, and which stream gets the reply
snapshots            transfer of snapshots between members, and backups for clients
liveness             detection of members that stopped responding, and of processes that have exited
member_support       feature level of each member
read_questions       a follower asks its leader for the read index, without a call
multiplexer          connections between processes that hold nodes of many groups
keepalive            signs of life between such processes, in place of heartbeats of quiescent groups
"""

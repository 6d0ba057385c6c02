"""Messages and calls, in and out. Sees only the core's data types; what it needs of the node is `services.Services`.

transport      Transport: the node's end of everything below

Out, to one member:
peer           PeerLink: requests, questions and forwarded calls, and the check of what is answered
peer_streams   Connection: what carries them; and how a stream is kept up
peer_streams_frames the link's own connections, in frames
grpc_streams   the same over gRPC, for a peer that takes no frames
processes      the same, as a share of the streams between two processes with many groups
seeds          questions to servers that are known by address only

In, from anybody:
port           Port: the node's listener, which sees what a connection is
unix_socket    a socket in the node's directory, for other processes of its user
tls_terminator what it does about TLS, and whom it turns away
relay          the gRPC server behind it, and the way there
site           HTTP/1: health, readiness, and who asks for a page
visits         pages, made on threads of their own and sent by the hub
authorization  which role each RPC needs, and who calls
audit_log      what admins do, for the log
server         which RPCs there are; RaftServer: the gRPC server for them, with its port
hosted         the same RPCs on a gRPC server of the user's
inbound        Inbound: who is heard, and where replies go
peer_inbound   the streams and the calls for votes of members
frame_server   connections in frames, and who serves them
member_frames  those of members
votes          which call a vote's reply goes back on
call_server    callers' writes and reads, many over one stream
call_server_frames the same in frames
unary_calls    the same, each by a call of its own
admin          questions about a node, and requests for the leader
limits         how many RPCs of each kind are open at a time, and who makes way
budget         how many bytes may wait for others
fairness       who has to give way to them, as he has much under way
health         the standard health service, and reflection

Both ends:
frames         messages in frames on a socket: read by the hub, written by any thread
tls_socket     a socket with TLS on it, used as one without
dialer         all that dials, with or without TLS
grpc_server    all that listens
wire           core messages <-> protobuf, and their one header; nothing undecodable passes
silence        notices that the other end of a connection has stopped
liveness       finds out that the process of a member has ended
call_client    callers' writes and reads over one stream: who asks
call_client_frames the same in frames
cluster_questions  who leads, asked in frames
grpc_calls     and over gRPC
feed_rpcs      feeds: who gives, who takes
admin_requests what callers want of the leader, as records
snapshots      snapshots and backups: who gives, who takes
multiplexer    what the nodes of many groups share in a process
keepalive      signs of life between two processes, for the groups that are quiescent
opening        what both ends of a stream say before the first message
groups         which of several groups behind one address a call is meant for
failures       geraft's errors <-> pb.Failure and gRPC status
rpcs           what the handlers of all RPCs need
grpc_mode      native threads or greenlets: the two ways in which gRPC runs
lazy_grpc      gRPC, loaded when something of it is first used

codec          what scripts written for an earlier layout look for there
"""

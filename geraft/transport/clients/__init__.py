"""Internal. Calls of clients, on both ends of their connections.

call_client          client side of writes and reads: batches, answers, broken connections; over gRPC
call_client_frames   client side in frames, the usual form; and requests for the leader
call_batcher         threads that were answered together send their next calls together
call_server          server side of writes and reads over gRPC
call_server_frames   server side in frames
direct_reads         client side of single reads over the socket in a node's directory
direct_reads_server  server side of direct reads
unary_client         client side of all other requests in frames: status, feeds, signals, admin requests
unary_server         their server side, which calls the same handlers as gRPC
feed_rpcs            feeds and signals
admin_requests       admin requests as protobuf
admin                admin requests and questions about a node, on the server
audit_log            record of admin actions
seeds                requests to servers known only by address
"""

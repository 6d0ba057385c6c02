"""Internal. Status, readiness, signals and measurements of a node.

readiness          the known causes for which this node is not ready
recent_commits     the entries that a member must hold in order to keep up
report             fills in the status, and explains it
status             NodeStatus and the other values of a status, and their protobuf records
node_signals       which signals and log lines a node sends, and when
signal_dispatcher  calls the receivers of signals on its own threads
retained_signals   the signals that a receiver gets even if it connects late
receiver_names     the names by which processes compare their receivers
measurements       latencies, counts and trace spans
"""

"""Internal. Start, stop and settings of a node, and its entry into a cluster.

lifecycle        the order in which a node starts, stops and fails
node_components  creates a node's components in the order of their dependencies, for nodes and for the simulator
resume           opens the store, restores the app, and derives the first state of the core
log_check        refuses a log that is new, old or foreign beside the node's other files, or keeps these files
app_check        records the name of the app, and refuses another app in a directory with a declared name
replay           applies the entries after the snapshot again before the node runs, if the app asks for that
member_list      prepares an empty store, or checks the list of members against existing state
join_state       whether the node has entered a cluster, and why it still waits
joining          joins a cluster by addresses of seeds, and promotes a new member
vote_deferral    keeps a new member a learner while its vote would make the cluster easier to stop
listed_entry     asks the listed members on behalf of a node with an empty log, which then founds, joins or replaces
store_validator  asks the other servers whether a node with data may run: its store may be outdated, or have a rival
loopback_watch   detects that the name of a node resolves to loopback, while other members are elsewhere
settings         identity and settings of a node, and how settings change while it runs
shared_runtime   the hub, threads and connections that the nodes of a RaftHost share
"""

"""Internal. Serves reads, calls that wait for a notification on a topic, and feeds (streams of the applied commands).

read_workers      threads that run process_read
inline_reads      reads in the calling thread
leader_questions  a follower asks its leader for the read index
follower_reads    linearizable reads on followers
lease_reads       reads under the node's read lease
passing_reads     the pending entries that such reads may pass
lease_publisher   shows that lease to other threads and processes
lease_server      passes the shared memory with that lease to other processes
sole_voter        shows the commit index of a sole voter to other threads and processes
topic_waits       calls that wait on the leader until an entry notifies one of their topics
feeds             entries for the consumers of feeds
feed_retention    how much of the log is kept for feeds
recent_entries    the last applied entries in memory, for feeds
"""

"""Internal. How callers wait for changes, such as a changed key in a dict or the key-value store, or their turn in a
queue.

topics         topics and their encoding; the notifications of a batch of entries, for the leader
notifications  wait_for, which polls a condition, and notify, which makes waiting callers poll at once
listener       TopicListener: wakes the callers of a topic when the leader runs in another process
changes        KeyChanges: the recently changed keys, recorded by a node
watch          Watch: the iterator over changed keys that users get
"""

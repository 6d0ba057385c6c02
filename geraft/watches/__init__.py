"""How callers wait for changes: of the keys of a dict or the key-value store, or of their place in a queue.

notifications  wait_for, which polls a condition, and notify, which lets the callers waiting for it poll at once
applied        AppliedEntryListener: notifies callers when the leader runs in another process
changes        KeyChanges: the recently changed keys, recorded by a node
watch          Watch: the iterator over changed keys that users get
"""

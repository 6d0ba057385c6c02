"""How callers learn that something has changed: keys of a dict or of the key-value store, and whose turn it is.

notifications tell and wait_for: who waits looks again, at once if there is news
changes  KeyChanges: which keys have changed last, as a node remembers it
watch    Watch: what changes under a prefix, for its caller
"""

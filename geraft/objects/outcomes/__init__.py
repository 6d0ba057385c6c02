"""Internal. The outcomes of a user's commands: how the leader finds their changes, and how nodes store them.

Each module uses only those above it:

shape    Shape: which attributes come from the log, and whether an edited class still fits them
entries  Outcome: the format of the log entry, and the record that a state keeps of the applied ones
sealed   the read-only form in which nodes store attributes, and the changes that they apply to it
opened   the form in which a call may change these values, in the leader's working copy
draft    Draft: encodes what one call has changed in the opened values
"""

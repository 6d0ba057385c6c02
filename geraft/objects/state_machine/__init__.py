"""Internal. The parts of ObjectApp (geraft/objects/app.py), which runs a replicated object on a node.

Each module uses only those above it:

live_object      LiveObject: the present instance of the class, and the lock that guards it
failures         which exceptions of a method fail its call, and how they are described
method_table     MethodTable: finds the method that an encoded call refers to
dispatcher       Dispatcher: applies outcomes, and runs built-in commands and queries
shared_copy      SharedCopy: a copy of the state that refers to the stored values
snapshot_pieces  SnapshotPieces: holds a snapshot until it is stored
undo_log         UndoLog: a copy of the state and the steps since, from which a failed call is undone
copier           StateCopier: makes snapshots, and renews the copy of the undo log
own_hash         OwnHash: calls the state_hash method of the class
working_copy     the object on which the leader runs the user's methods
runner           Runner: runs the user's commands on that copy, and encodes their outcomes
"""

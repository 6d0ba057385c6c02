"""Internal. Opens the data of releases up to 0.8.0, whose nodes all ran the commands of a user's class.

Below feature level 8, the log has the calls of these commands, and snapshots may have global variables and class
attributes. The entry that raises the level to 8 converts the state (LiveObject.follow_level).

calls       the rule that an old call runs again only if the operator allows it
variables   gives the variables of an old snapshot to attributes
exact_copy  ExactCopy: the copy in memory from which a failed old call is undone
"""

"""Internal. Code that the command line (geraft.cli) shares with plugins such as geraft-web.

command         building blocks of verbs: groups, parameter types, options, errors as one line
early_command   runs the command of a site before the site's own code opens the node
site_databases  decides on which database a command of a site acts
plugin_help     the lines of geraft --help for the verbs of plugins
survey          requests the status of all members once
watcher         Watcher: repeats the survey once a second while there are viewers
picture         derives lag, rates, latencies, slow members and events from two surveys
tuning          changes settings on all members
local_cluster   nodes in child processes, for geraft demo, geraft bench and geraft web --try
"""

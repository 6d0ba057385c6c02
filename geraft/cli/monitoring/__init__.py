"""State of a cluster over time, for `geraft monitor` and the page of geraft-web.

watcher     Watcher: asks the members once a second while there are viewers
picture     combines their answers: lag, rates, latencies, slow members, events

Only the terminal needs these modules:

interactive connects the others, and runs until the user quits
screen      Screen: what the terminal shows, and the effect of each key
view        renders the screen as lines of text
columns     columns of the table, and their order
terminal    Terminal: full-screen mode and keys
"""

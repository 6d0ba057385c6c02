"""Internal. The interactive display of `geraft monitor`. Its data comes from geraft.admin.watcher.

interactive connects the other modules, and runs until the user quits
screen      Screen: what the terminal shows, and the effect of each key
view        renders the screen as lines of text
columns     columns of the table, and their order
terminal    Terminal: full-screen mode and keys
"""

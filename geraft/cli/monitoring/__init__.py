"""A cluster as people watch it: `geraft monitor` in a terminal, and the page of geraft-web in a browser.

watcher     Watcher: how the members are, once a second while somebody looks
picture     what is made of it: lag, rates, latencies, who is slow, what has happened

Only the terminal needs these:

columns     what a row tells of a member, and what rows are sorted by
screen      Screen: what is shown, and what each key does to it
view        the screen as lines of text
terminal    Terminal: keys as they are pressed; it is given back as it was
interactive brings them together, until somebody leaves
"""

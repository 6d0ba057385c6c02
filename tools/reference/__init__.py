"""Generates docs/reference/ from the source code. `make reference` runs it.

sources    finds the definitions in the source files
prose      converts a docstring to Markdown
documents  composes the files that docs/reference/contents.toml describes
listings   composes those of them that are not about the Python API, from the next four modules
settings   the tables of settings
commands   the help of the commands
metrics    the tables of metrics
levels     the feature levels

Only the commands and the feature levels are imported. Everything else is parsed. The output depends neither on the
interpreter nor on the releases of the installed packages.
"""

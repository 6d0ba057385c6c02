"""Generates the API reference in docs/reference/ from the docstrings. `make reference` runs it.

sources    finds the definitions in the source files
prose      converts a docstring to Markdown
documents  composes the files that docs/reference/contents.toml describes

geraft is parsed and never imported, so the output depends neither on the interpreter nor on the installed packages.
"""

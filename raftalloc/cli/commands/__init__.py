"""Command implementations, loaded on demand by `raftalloc.cli.registry`.

A command's docstring is its `--help` text. `reservation` is a short example to start from.
"""

"""Entry point for `python -m raftalloc.cli.commands.demo`."""

from raftalloc.cli.commands.demo.command import main

main()

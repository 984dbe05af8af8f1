"""`python -m raftalloc.cli.demo`."""

from __future__ import annotations

from raftalloc.cli.commands.demo.command import main

main()

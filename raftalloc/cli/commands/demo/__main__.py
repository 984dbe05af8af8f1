"""Entry point for `python -m raftalloc.cli.commands.demo`."""

from __future__ import annotations

from raftalloc.cli.commands.demo.command import main

main()

"""Estimate the state machine's CPU time per command, which grows with the queue.

Only the admission of calls depends on it, and no decision does.
"""

from typing import Final

DECAY: Final = 0.9
"""The weight that earlier entries keep with each new one."""


class CommandCost:
    """A moving average over recent entries, in which each command has the same weight."""

    def __init__(self) -> None:
        self._seconds = 0.0
        self._commands = 0.0

    def add(self, commands: int, seconds: float) -> None:
        self._seconds = DECAY * self._seconds + seconds
        self._commands = DECAY * self._commands + commands

    def commands_within(self, seconds: float) -> float:
        """Return how many commands can be applied in a time. Without a measurement, any number can."""
        return seconds * self._commands / self._seconds if self._seconds > 0 else float("inf")

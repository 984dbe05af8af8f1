"""Commands and timers of pools."""

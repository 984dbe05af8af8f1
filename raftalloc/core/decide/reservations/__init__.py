"""Commands and timers of reservations."""

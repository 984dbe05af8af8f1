"""Run, persist and recover the replicated state machine. Start with `engine`."""

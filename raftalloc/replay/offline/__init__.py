"""Replay a trace on an in-process state machine in simulated time. Start with `runner`."""

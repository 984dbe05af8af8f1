"""Replay a trace against a running cluster and verify its grants. Start with `runner`."""

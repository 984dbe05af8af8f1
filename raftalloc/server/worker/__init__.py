"""The query worker: a subprocess for historical reads, what-if runs and usage reports.

It keeps expensive queries off the replica's event loop. Start with `main`.
"""

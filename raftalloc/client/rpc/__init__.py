"""Reliable RPCs to a replicated cluster.

Start with `retry`. It picks a replica with `routing`, makes writes idempotent with `sessions`, and
sends them through `transport`.
"""

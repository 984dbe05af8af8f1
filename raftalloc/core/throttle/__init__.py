"""Rate limiting decisions: replicated token buckets with holds, fair queuing, breakers and AIMD.

Start at `draws`. docs/internals/throttling.md explains why the bound holds.
"""

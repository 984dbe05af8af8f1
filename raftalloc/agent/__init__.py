"""The node agent, which registers this machine as a node and sends its heartbeats.

Run it with `python -m raftalloc.agent`. Start reading at `node`. `machine` discovers capacity,
using `cgroups` for container limits and `devices` for GPUs; `utilization` measures utilization.
"""

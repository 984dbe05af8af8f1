"""The node agent, which registers this machine as a node and sends its heartbeats.

Run it with `raftalloc agent`. Start reading at `node`. `machine` discovers capacity and `utilization`
measures load. Both read `host` (psutil), `devices` (NVML) and `cgroups` (container limits).
"""

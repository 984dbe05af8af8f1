"""The node agent, which registers this machine as a node and sends its heartbeats.

Run it with `raftalloc agent`. Start reading at `node`. `machine` discovers capacity, and `utilization`
and `card_monitor` measure load. They read `host` (psutil), `devices` (NVML) and `cgroups` (container limits).
"""

"""Failover demo: run agents against three replicas and 1,000 nodes, and kill the leader.

Start with `runner`, which drives the run. `fleet` and `workload` define capacity and jobs; `agents`
submits the jobs and records acknowledgements. `oracle` then checks the event logs without trusting
server counters, and `report` summarizes the result.
"""

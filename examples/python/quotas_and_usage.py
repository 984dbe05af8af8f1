"""Set a quota, and read its usage, the fleet's utilization and an agent's history."""

from raftalloc import ResourceRequest, SyncResourceManager

with SyncResourceManager(data_dir="data") as manager:
    manager.register_node("box", {"cpu": 64, "memory": 256})
    manager.set_quota("auditor", {"cpu": 32}, agent_limits={"cpu": 16})
    manager.allocate_resources(ResourceRequest(agent_id="auditor_1", resources={"cpu": 16}))

    usage = manager.get_quota_usage("auditor")
    print(usage.cpu.used, usage.cpu.limit)
    print(manager.get_utilization_metrics().cpu.utilization)  # a fraction: 0.25
    for record in manager.get_allocation_history(time_range="24h", agent_id="auditor_1"):
        print(record.allocation_id, record.resources)

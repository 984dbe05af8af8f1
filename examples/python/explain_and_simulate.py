"""Simulate the loss of a node, and explain a request.

Neither call changes the cluster. Both accept `at=`, a past log index or time.
"""

from raftalloc import ResourceRequest, SyncResourceManager
from raftalloc.api.v1.simulation_pb2 import WhatIfStep

with SyncResourceManager(data_dir="data") as manager:
    manager.register_node("box", {"cpu": 8})
    request = ResourceRequest(agent_id="auditor_1", resources={"cpu": 6})

    result = manager.what_if(WhatIfStep(lose_node="box"), request)
    print(result.outcomes[1].allocated.rejected.code)

    manager.allocate_resources(request)
    for change in manager.explain(request).changes:  # what a second request would need
        print(change.message)

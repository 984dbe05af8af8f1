"""A Celery task that is retried when it loses its grant. Run it with `celery -A tasks worker`."""

import os
import time

from celery import Celery

from raftalloc import AllocationLost, SyncResourceManager

redis = os.environ.get("REDIS_URL", "redis://localhost")
app = Celery("tasks", broker=redis, backend=redis)
manager = SyncResourceManager()


@app.task(autoretry_for=(AllocationLost,), retry_backoff=True)
def analyze(cores, steps):
    with manager.acquire(
        cpu=cores, agent_id="worker", local=True, wait="10m", lease_ttl="10s"
    ) as allocation:
        for _ in range(steps):
            if allocation.lost:
                break  # Leaving the block raises AllocationLost.
            time.sleep(0.1)
    return allocation.node_id

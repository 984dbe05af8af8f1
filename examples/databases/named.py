"""Give each process its own agent ID, and charge them all to the quota `risk`."""

import os
import socket


def acquire_connection(manager):
    process = f"{socket.gethostname()}-{os.getpid()}"  # In Kubernetes, the host name is the pod's.
    return manager.acquire(db_connections=1, agent_type="risk", agent_id=process, wait=True)

"""The second party beside which the programs run again: a rival, a resident process and an operator.

A rule that takes an inference for a fact often holds only while one party is alone. The neighbour takes
nothing that a program needs, so each program must give the same result beside it.
"""

import math
import os
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import cache
from tempfile import NamedTemporaryFile

from raftalloc import ResourceRequest, Terms, Toleration
from raftalloc.api.v1.allocator_pb2 import ListRequest, ReleaseRequest
from raftalloc.api.v1.types_pb2 import Allocation
from tests.compat.programs.support import command

VARIABLE = "BESIDE_NEIGHBOUR"
RIVAL = "neighbour"
RESIDENT = (4242, "model-server", 5_000)
"""The process ID, command and MiB of a process that uses every card from before the cluster starts."""
_FLEET = f"""
nodes:
  {RIVAL}: {{cpu: 1, gpu: 1, gpu_model: K80, attributes: {{hostname: {RIVAL}}}, taints: {{owner: {RIVAL}}}}}
"""
"""Without the taint, a program's pending request could get the node between two turns."""
_RESOURCES = {"cpu": 1, "gpu": 1}
_BACKLOG = 2
_TURN_S = 0.3
_PRICE_DATE = "2021-01-01"


def is_present():
    return bool(os.environ.get(VARIABLE))


def residents():
    """Return the processes that a fake card starts with."""
    return [RESIDENT] if is_present() else []


@contextmanager
def beside(manager, *, embedded):
    """Set the operator's prices, and keep the rival busy on a node of its own."""
    if embedded:  # No command can reach an embedded replica.
        manager.update_prices({"memory": 0.01})
        manager.update_prices({"memory": 0.02}, effective=_PRICE_DATE)
    else:
        _set_prices_by_command()
    with NamedTemporaryFile("w", suffix=".yaml") as file:
        print(_FLEET, file=file, flush=True)
        manager.apply_config(file.name)
    terms = Terms(tolerations=[Toleration("owner")])
    with rival(manager, _RESOURCES, constraints=[f"hostname={RIVAL}"], terms=terms):
        yield


@cache
def _set_prices_by_command():
    command("price set memory=0.01")
    command(f"price set memory=0.02 --effective {_PRICE_DATE}")


@contextmanager
def rival(manager, resources, agent_id=RIVAL, *, jobs=math.inf, **options):
    """Run an agent whose jobs take turns at the resources, with a backlog until its jobs run out.

    Limit `jobs` if the program waits while it holds the same kind: fair share then prefers the rival every time.
    The rival calls the gRPC API, because a manager coordinates the requests of one process with each other.
    """

    def submit():
        nonlocal jobs
        if jobs:
            jobs -= 1
            reply = manager.run(allocator.allocate(request.to_message()))
            assert not reply.HasField("rejected"), reply.rejected

    def list_jobs(**filters):
        return manager.run(allocator.list(ListRequest(agent_id=agent_id, **filters))).allocations

    def take_turns():
        while not done.wait(_TURN_S):
            for job in list_jobs(state=Allocation.STATE_LIVE):
                submit()  # This comes first, so that the resources are never free.
                release = ReleaseRequest(
                    allocation_id=job.id, fencing_token=job.fencing_token, agent_id=agent_id
                )
                manager.run(allocator.release(release))

    allocator, done = manager.client.allocator, threading.Event()
    request = ResourceRequest(agent_id=agent_id, resources=resources, wait="1h", **options)
    for _ in range(1 + _BACKLOG):
        submit()
    with ThreadPoolExecutor(1) as pool:
        turns = pool.submit(take_turns)
        try:
            yield
        finally:
            done.set()
            turns.exception()
            for job in reversed(list_jobs()):
                manager.terminate(job.id, reason="test")
            turns.result()

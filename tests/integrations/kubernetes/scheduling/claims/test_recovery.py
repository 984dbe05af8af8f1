"""Unused grants give their GPUs back to a claim that lost its allocation, whatever backlog waits behind them."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftalloc.api.v1.types_pb2 import Allocation
from raftalloc.integrations.kubernetes.model.charges import Charge
from raftalloc.integrations.kubernetes.model.claims import ClaimReference
from raftalloc.integrations.kubernetes.scheduling.claims.recovery import ClaimRecovery

CLAIM = "team/shared"
CHARGED_POD = Mock(
    namespace="team",
    node="node",
    agent="charged",
    gated=None,
    charge=Charge(relies_on_charged_pod=True),
    claims=[Mock(ClaimReference, claim=CLAIM, template="")],
)
SINGLE = {"resources": {"gpu": 1000}, "waiting_count": 1}
MIXED_GANG = {"resources": {"cpu": 1000}, "waiting_count": 2}
"""Its first role, which is the one that a listing shows, has no GPU."""


class OneGpu:
    """An allocation cache over a cluster that grants its only GPU to the oldest request."""

    def __init__(self):
        self.retained = {}
        self.grant = None
        self.pending = {}
        self.reads = 0

    def submit(self, namespace, fields):
        number = len(self.pending) + 1
        self.pending[number] = Allocation(
            id=number, agent_type=namespace, state=Allocation.STATE_WAITING, **fields
        )

    def grant_next(self):
        wanting = (each for each in self.pending.values() if each.agent_id != "without-gpu")
        self.grant = None
        if request := next(wanting, None):
            del self.pending[request.id]
            self.grant = build_grant(request.id, agent_type=request.agent_type)

    async def read(self):
        self.reads += 1
        return [*filter(None, [self.grant]), *self.pending.values()]

    async def end(self, allocation):
        if not self.pending.pop(allocation.id, None):
            self.grant_next()


def build_grant(number, **fields):
    fields |= {"id": number, "request_id": number, "fencing_token": number, "node_id": "node"}
    return Allocation(resources={"gpu": 1000}, **fields)


def build_recovery(cluster, pods=()):
    """Return the recovery of a controller that is starting, and a ledger in which no allocation covers the claim."""
    ledger = SimpleNamespace(uncovered_pods=[CHARGED_POD])

    async def charge_again(_pods):
        if cluster.grant is None:
            ledger.uncovered_pods = []

    view = Mock(allocations=cluster)
    view.pods.items = dict(enumerate([CHARGED_POD, *pods]))
    view.occupancy.pods_by_allocation = {}
    return ClaimRecovery(view, ledger, charge_again), ledger


def recover(run, cluster, pods=()):
    """Run both steps for a controller that is starting, and return whether the charged pod got the GPU."""
    recovery, ledger = build_recovery(cluster, pods)
    run(recovery.recover_reserved_gpus({CLAIM}))
    run(recovery.recover_other_gpus())
    return not ledger.uncovered_pods


@pytest.mark.parametrize(("reservation_id", "is_ended"), [(0, False), (7, True)])
def test_only_draws_are_ended_before_claims_may_exceed_their_quotas(run, reservation_id, is_ended):
    cluster = OneGpu()
    cluster.grant = build_grant(8, reservation_id=reservation_id)
    recovery, _ = build_recovery(cluster)
    run(recovery.recover_reserved_gpus({CLAIM}))
    assert (cluster.grant is None) == is_ended


@pytest.mark.parametrize("fields", [SINGLE, MIXED_GANG], ids=["pods", "mixed-gangs"])
@pytest.mark.parametrize("namespace_count", [1, 5])
def test_takeover_passes_any_backlogs_in_one_round_for_each(run, namespace_count, fields):
    cluster = OneGpu()
    for _ in range(100):
        for number in range(namespace_count):
            cluster.submit(f"rival-{number}", fields)
    cluster.grant_next()
    assert recover(run, cluster)
    assert cluster.reads <= namespace_count + 4  # One read is the search for draws.


def test_pod_without_gpus_keeps_its_place(run):
    cluster = OneGpu()
    cluster.submit("rival", {"agent_id": "without-gpu", "resources": {"cpu": 1000}})
    for _ in range(3):
        cluster.submit("rival", SINGLE)
    cluster.grant_next()
    assert recover(run, cluster)
    assert [each.agent_id for each in cluster.pending.values()] == ["without-gpu"]


@pytest.mark.parametrize(("replaces_id", "is_ended"), [(0, False), (7, True)])
def test_running_pod_keeps_its_grant_but_not_a_replacement(run, replaces_id, is_ended):
    cluster = OneGpu()
    cluster.grant = build_grant(8, agent_id="running", replaces_id=replaces_id)
    running = Mock(agent="running", gated=None)
    assert recover(run, cluster, [running]) == is_ended

"""Precedence of limits compared with Slurm's doc/html/resource_limits.shtml.

In Slurm the first level that defines a limit wins: partition QOS MaxJobs 20 with association MaxJobs 4 and
MaxSubmit 50 gives 20 and 50. Each per-agent limit here likewise comes from the nearest quota that sets it.
Aggregate limits apply at every level, like Slurm's `Grp*` limits.

Slurm's LimitFactor 2 turns a limit of 30 into 60. Limits here are never scaled; a nearer quota sets 60 instead.
"""

from raftalloc.core.model.commands import ApplyQuotas
from raftalloc.core.model.quotas.quota_spec import QuotaNode, QuotaSpec
from tests.core.support.commands import allocate, node
from tests.core.support.harness import Harness


def with_quotas(*definitions: QuotaNode) -> Harness:
    harness = Harness(oracle=True)
    harness.submit_at(1000, node("n1", cpu=900_000), ApplyQuotas(definitions))
    return harness


def started(harness: Harness, agent: str, agent_type: str, cpu: int) -> int:
    """Count the consecutive allocations granted to one agent."""
    return harness.submit(allocate(agent, agent_type=agent_type, cpu=cpu, count=200)).count


def test_slurm_nearest_quota_sets_each_per_agent_limit():
    association = QuotaSpec(agent_limits=(("cpu", 50_000),), agent_allocations_max=4)
    partition = QuotaNode("interactive", "user", allowance=QuotaSpec(agent_allocations_max=20))
    tree = (QuotaNode("user", "root", allowance=association), partition)
    assert started(with_quotas(*tree), "a", "interactive", cpu=1000) == 20
    assert started(with_quotas(*tree), "a", "interactive", cpu=5000) == 10, (
        "the parent's limit of 50 cores still applies"
    )
    assert started(with_quotas(*tree), "a", "user", cpu=1000) == 4


def test_slurm_aggregate_limits_apply_at_every_level():
    above = QuotaNode("user", "root", allowance=QuotaSpec(allocations_max=4))
    below = QuotaNode("interactive", "user", allowance=QuotaSpec(allocations_max=20))
    assert started(with_quotas(above, below), "a", "interactive", cpu=1000) == 4


def test_slurm_child_can_raise_a_per_agent_limit():
    above = QuotaNode("normal", "root", allowance=QuotaSpec(agent_allocations_max=30))
    below = QuotaNode("favoured", "normal", allowance=QuotaSpec(agent_allocations_max=60))
    assert started(with_quotas(above, below), "a", "favoured", cpu=1000) == 60
    assert started(with_quotas(above, below), "b", "normal", cpu=1000) == 30

"""Which limit holds where several levels set one, against Slurm (doc/html/resource_limits.shtml).

CT-55: the first level that defines a limit wins: partition QOS MaxJobs 20, user association MaxJobs 4 and MaxSubmit 50
give 20 and 50. Here limits per agent work so: the nearest node that names one decides, each by itself. `Grp*` limits
hold at every level, the most restrictive one: as limits and numbers of allocations of a node do here.
CT-56: a QOS with LimitFactor 2 makes 60 of a limit of 30. Decided otherwise here: no rule scales another one, so that
what a node says is what holds; a nearer node that says 60 does the same for those below it.
"""

from __future__ import annotations

from raftalloc.core.model.commands import ApplyQuotas
from raftalloc.core.model.quota_spec import Allowance, QuotaNode
from raftalloc.core.model.records import GRANTED
from tests.core.support.commands import Talk, allocate, node


def talk_of(*nodes: QuotaNode) -> Talk:
    talk = Talk()
    talk.ask(1000, node("n1", cpu=900_000), ApplyQuotas(nodes))
    return talk


def started(talk: Talk, agent: str, of_type: str, cpu: int) -> int:
    """How many allocations one agent gets, one after the other."""
    for count in range(200):
        request = allocate(agent, agent_type=of_type, cpu=cpu)
        if talk.ask(2000 + count, request).status != GRANTED:
            return count
    raise AssertionError("nothing bounds it")


def test_ct_55_the_nearest_node_that_sets_a_limit_per_agent_decides_each_by_itself():
    association = Allowance(agent_limits=(("cpu", 50_000),), agent_allocations_max=4)
    partition = QuotaNode("interactive", "user", allowance=Allowance(agent_allocations_max=20))
    tree = (QuotaNode("user", "root", allowance=association), partition)
    assert started(talk_of(*tree), "a", "interactive", cpu=1000) == 20
    assert started(talk_of(*tree), "a", "interactive", cpu=5000) == 10, (
        "50 of cpu by the other level"
    )
    assert started(talk_of(*tree), "a", "user", cpu=1000) == 4


def test_ct_55_limits_of_groups_hold_at_every_level():
    above = QuotaNode("user", "root", allowance=Allowance(allocations_max=4))
    below = QuotaNode("interactive", "user", allowance=Allowance(allocations_max=20))
    assert started(talk_of(above, below), "a", "interactive", cpu=1000) == 4


def test_ct_56_a_nearer_node_says_the_doubled_limit_itself():
    above = QuotaNode("normal", "root", allowance=Allowance(agent_allocations_max=30))
    below = QuotaNode("favoured", "normal", allowance=Allowance(agent_allocations_max=60))
    assert started(talk_of(above, below), "a", "favoured", cpu=1000) == 60
    assert started(talk_of(above, below), "b", "normal", cpu=1000) == 30

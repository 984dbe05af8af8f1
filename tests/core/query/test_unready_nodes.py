"""Rejections and explanations name lost and cordoned nodes exactly when they are the cause."""

import random  # noqa: TID251 - seeded

import pytest

from raftalloc.core.model import rejections
from raftalloc.core.model.commands import (
    MEDIUM,
    Allocate,
    CommandEnvelope,
    Cordon,
    Drain,
    MarkLost,
    MarkReturned,
    RegisterNode,
    Reserve,
    Uncordon,
)
from raftalloc.core.model.fleet.node_layers import CORDON_ATTRIBUTE
from raftalloc.core.model.rules import RULES
from raftalloc.core.model.scheduling import placement_spec
from raftalloc.core.query.explanation.explain import NODE_NOT_READY, explain
from raftalloc.core.query.rejection_details import add_rejection_details
from tests.core.support.harness import Harness
from tests.marks import campaign


def node(node_id, cpu=2, **fields):
    return RegisterNode(node_id, False, (("cpu", cpu),), **fields)


def request(demand=(("cpu", 2),), **fields):
    return Allocate(
        agent_id="a", agent_type="t", workflow_id="", priority=MEDIUM, demand=demand, **fields
    )


def rejection_for(harness, command):
    """Submit a command and return the rejection that its caller sees, or None."""
    stored = harness.submit(command).rejection
    assert not (stored and stored.unready)
    return stored and add_rejection_details(harness.state, CommandEnvelope(command), stored)


@pytest.mark.parametrize("rules", RULES)
@pytest.mark.parametrize(
    ("change", "condition", "remedy"),
    [
        (MarkLost("n"), "lost", "raftalloc agent --node-id n"),
        (Cordon("n"), "cordoned", "raftalloc node uncordon n"),
        (Drain("n", 0), "draining", "raftalloc node uncordon n"),
    ],
)
def test_rejection_and_explanation_name_the_node(rules, change, condition, remedy):
    harness = Harness(
        node("n"), node("small", 1), Cordon("small"), change, rules=rules, replicas=None
    )
    rejection = rejection_for(harness, request())
    assert rejections.describe(rejection).endswith(f"; node n is {condition}")
    assert remedy in rejections.suggest_remedy(rejection, may_wait=True)
    blockers = explain(harness.state, request()).blockers
    assert [each.subject for each in blockers if each.code == NODE_NOT_READY] == ["n"]


def test_remedy_covers_every_condition_of_a_busy_node():
    harness = Harness(node("n"), request(), Cordon("n"), MarkLost("n"), replicas=None)
    remedy = rejections.suggest_remedy(rejection_for(harness, request()))
    assert all(step in remedy for step in ("uncordon n", "raftalloc agent", "then wait"))


def test_kubernetes_cordon_must_be_lifted_in_kubernetes():
    marked = node("n", attributes=((CORDON_ATTRIBUTE, "not-ready"),))
    rejection = rejection_for(Harness(marked, Cordon("n"), replicas=None), request())
    assert rejections.suggest_remedy(rejection) == "make n ready and schedulable in Kubernetes"


@pytest.mark.parametrize("demand", [(("cpu", 2),), ()], ids=["amount", "whole node"])
def test_rejected_reservation_names_the_node(demand):
    harness = Harness(node("n"), node("m"), Cordon("m"), replicas=None)
    command = Reserve(
        agent_id="a",
        agent_type="t",
        workflow_id="",
        priority=MEDIUM,
        demand=demand,
        start_ms=0,
        duration_ms=60_000,
        nodes=2,
    )
    assert [each.node_id for each in rejection_for(harness, command).unready] == ["m"]


@pytest.mark.heavy
def test_returning_the_named_nodes_grants_the_request_and_no_others_would():
    layouts = (
        placement_spec.GANG_ANY,
        placement_spec.GANG_STRICT_PACK,
        placement_spec.GANG_STRICT_SPREAD,
    )
    named_count = 0
    for seed in range(campaign(short=150, long=5000)):
        rng = random.Random(seed)
        fleet = [
            node(
                name,
                rng.randint(1, 6),
                attributes=(("zone", rng.choice("xyz")),),
                taints=(("t", ""),) * (rng.random() < 0.2),
            )
            for name in "abcde"
        ]
        fleet += [RegisterNode(name, True, (("api_quota", rng.randint(1, 3)),)) for name in "pq"]
        unready = rng.sample("abcdepq", 4)
        changes = [rng.choice((Cordon, MarkLost))(name) for name in unready]
        harness = Harness(*fleet, *[request()] * rng.randrange(5), *changes, replicas=None)
        terms = placement_spec.PlacementSpec(gang_layout=rng.choice(layouts), gang_key="zone")
        command = request(
            (("api_quota", 1), ("cpu", 2)), count=rng.randint(2, 3), gang=True, terms=terms
        )
        if rejection := rejection_for(harness, command):
            named = [each.node_id for each in rejection.unready if not each.is_busy]
            for name in named or unready:
                harness.submit(MarkReturned(name))
                harness.submit(Uncordon(name))
            assert (rejection_for(harness, command) is None) == bool(named), seed
            named_count += bool(named)
    assert named_count > 20

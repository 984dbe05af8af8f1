"""Constraint matching, and exact detection of contradictions."""

from itertools import product

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftalloc.core.codec.snapshot_reader import decode_state
from raftalloc.core.codec.snapshot_writer import encode_state
from raftalloc.core.machine import apply
from raftalloc.core.model.commands import (
    EXISTS,
    GE,
    GT,
    IN,
    LE,
    LT,
    MEDIUM,
    NOT_EXISTS,
    NOT_IN,
    Allocate,
    CommandEnvelope,
    Constraint,
    Entry,
    RegisterNode,
    SwitchRules,
)
from raftalloc.core.model.scheduling.constraints import find_contradiction, satisfies
from raftalloc.core.state.root import State
from tools.support.released_rules import required_rules

TEXTS = ("a", "b", "1", "2", "3", "4")
texts = st.lists(st.sampled_from(TEXTS), min_size=1, max_size=3).map(tuple)
numbers = st.sampled_from([("0",), ("1",), ("3",), ("5",)])
keys = st.sampled_from(["zone", "generation"])
constraints = st.one_of(
    st.builds(Constraint, keys, st.sampled_from([IN, NOT_IN]), texts),
    st.builds(Constraint, keys, st.sampled_from([EXISTS, NOT_EXISTS]), st.just(())),
    st.builds(Constraint, keys, st.sampled_from([GT, LT, GE, LE]), numbers),
)
# Equal numbers can differ as text, and a node may lack the attribute.
VALUES = (None, *TEXTS, "new", "0.5", "3.5", "0", "-9", "9", *(f"00{n}" for n in range(6)))


@pytest.mark.slow
@given(st.lists(constraints, max_size=5).map(tuple))
@example((Constraint("zone", GT, ("3",)), Constraint("zone", LT, ("5",))))
@example((Constraint("zone", GT, ("3",)), Constraint("zone", LT, ("4",))))
def test_contradiction_is_reported_exactly_when_no_attributes_match(constraints):
    nodes = (
        {key: value for key, value in (("zone", zone), ("generation", number)) if value is not None}
        for zone, number in product(VALUES, VALUES)
    )
    possible = any(satisfies(node, constraints) for node in nodes)
    assert (find_contradiction(constraints) is None) == possible


def allocate(**options):
    return Allocate(
        agent_id="a",
        agent_type="a",
        workflow_id="",
        priority=MEDIUM,
        demand=(("gpu", 100),),
        **options,
    )


def accepts(state, command):
    entry = Entry(1, "test", (CommandEnvelope(command),))
    return apply(state, entry, state.index + 1).outcomes[0].rejection is None


@pytest.mark.parametrize(
    "options", [{"gpu_models": ("a100",)}, {"constraints": (Constraint("cc", GT, ("8",)),)}]
)
def test_decimals_and_case_insensitive_models_need_rules_2(options):
    state, request = State.genesis(), allocate(**options)
    node = RegisterNode(
        "n",
        provider=False,
        capacity=(("gpu", 1000),),
        devices=("A100",),
        attributes=(("cc", "8.6"),),
        static=True,
    )
    assert accepts(state, node)
    assert not accepts(state, request)
    assert not accepts(decode_state(encode_state(state)), request)
    assert accepts(state, SwitchRules(2))
    assert accepts(state, request)
    assert accepts(decode_state(encode_state(state)), request)


@pytest.mark.parametrize(
    ("operator", "bound", "holds", "rules"),
    [(GT, "-1", True, 1), (GT, "-0.5", False, 2), (GE, "-0.50", True, 2), (LE, "-1", False, 2)],
)
def test_comparisons_and_the_rules_they_need(operator, bound, holds, rules):
    given = (Constraint("k", operator, (bound,)),)
    assert satisfies({"k": "-0.5"}, given) == holds
    assert required_rules(allocate(constraints=given)) == rules

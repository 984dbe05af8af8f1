"""Constraints that no attribute could satisfy are found out: all of these, and no others."""

from __future__ import annotations

from itertools import product

from hypothesis import example, given
from hypothesis import strategies as st

from raftalloc.core.model.commands import EXISTS, GT, IN, LT, NOT_IN, Constraint
from raftalloc.core.model.constraints import find_contradiction, satisfies

TEXTS = ("a", "b", "1", "2", "3", "4")
texts = st.lists(st.sampled_from(TEXTS), min_size=1, max_size=3).map(tuple)
numbers = st.sampled_from([("0",), ("1",), ("3",), ("5",)])
keys = st.sampled_from(["zone", "generation"])
constraints = st.one_of(
    st.builds(Constraint, keys, st.sampled_from([IN, NOT_IN]), texts),
    st.builds(Constraint, keys, st.just(EXISTS), st.just(())),
    st.builds(Constraint, keys, st.sampled_from([GT, LT]), numbers),
)
# What is written otherwise is another text and the same number; and a node may be without the attribute.
VALUES = (None, *TEXTS, "new", "0", "-9", "9", *(f"00{n}" for n in range(6)))


@given(st.lists(constraints, max_size=5).map(tuple))
@example((Constraint("zone", GT, ("3",)), Constraint("zone", LT, ("5",))))
@example((Constraint("zone", GT, ("3",)), Constraint("zone", LT, ("4",))))
def test_they_contradict_each_other_where_no_attributes_satisfy_them(constraints):
    nodes = (
        {key: value for key, value in (("zone", zone), ("generation", number)) if value is not None}
        for zone, number in product(VALUES, VALUES)
    )
    possible = any(satisfies(node, constraints) for node in nodes)
    assert (find_contradiction(constraints) is None) == possible

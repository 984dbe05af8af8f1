"""Hypothesis strategies for nodes and demands."""

from hypothesis import strategies as st

from raftalloc.core.model.scheduling.placement_spec import PlacementSpec

nodes = st.fixed_dictionaries(
    {"cpu": st.sampled_from([4000, 8000, 96_000, 1 << 50]), "memory": st.sampled_from([1, 8192, 1 << 43])},
    optional={"devices": st.lists(st.sampled_from(["A100", "T4"]), max_size=4).map(tuple)},
)  # fmt: skip
demands = st.fixed_dictionaries(
    {"cpu": st.sampled_from([1, 500, 1000, 3000])},
    optional={
        "memory": st.sampled_from([1, 1024, 5000]),
        "gpu": st.sampled_from([100, 320, 470, 810, 1000, 2000]),
        "count": st.integers(1, 3),
    },
)
COMBINED = PlacementSpec(scorers=(("least_waste", 2), ("spread", 1), ("best_fit", 3)))

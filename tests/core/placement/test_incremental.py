"""Placement's incremental results equal those computed from scratch."""

import numpy as np
import pytest

from raftalloc.core import machine
from raftalloc.core.codec import entries
from raftalloc.core.model.commands import LEAST_WASTE, RegisterNode
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.placement import fragmentation, label_counts, scorers
from tests.core.support.commands import allocate
from tests.core.support.harness import new_state
from tests.core.support.replicas import use_kernel
from tests.service.support.fakes import cpu_request, entry_of, node
from tools.simulation.rng import RandomSource


def apply(state, *commands):
    entry = entries.decode_entry(entry_of(*commands, at_ms=state.now_ms + 1000))
    return machine.apply(state, entry, state.index + 1)


@pytest.mark.parametrize("label", [("agent", "a1"), ("tier", "web")])
def test_label_counts_follow_grants_and_expiry_on_both_paths(label, monkeypatch):
    monkeypatch.setattr(label_counts, "_WALK_COST", 1)
    state, rng = new_state(), RandomSource(5, "labels")
    apply(state, *(node(f"n{number}", cpu=4) for number in range(40)))
    with use_kernel():
        for _ in range(30):
            terms = PlacementSpec(labels=rng.choice([(), (("tier", "web"),)]))
            apply(
                state,
                *(
                    cpu_request(
                        rng.choice(["a1", "a2"]), duration_ms=rng.randint(1, 20) * 1000, terms=terms
                    )
                    for _ in range(8)
                ),
            )
            counts = label_counts.count_by_node(state, label)
            nodes = state.allocations.table.columns["node"][
                label_counts.rows_with_label(state, label)
            ]
            assert counts.tolist() == np.bincount(nodes, minlength=len(counts)).tolist()
    assert counts.any()


def test_a_gang_reuses_fragmentation_without_changing_its_placement(monkeypatch):
    def place():
        state, capacity = new_state(), (("cpu", 64_000), ("gpu", 4000))
        apply(
            state,
            *(
                RegisterNode(
                    node_id=f"n{n}", provider=False, capacity=capacity, devices=("A100",) * 4
                )
                for n in range(8)
            ),
        )
        apply(
            state,
            *(
                allocate("a", cpu=1000, gpu=gpu, count=10, gang=True, policy=LEAST_WASTE)
                for gpu in (700, 200, 450, 1000)
            ),
        )
        assert state.live_count() == 40
        return entries.encode_state(state)

    reused = place()
    monkeypatch.setattr(fragmentation, "fragmentation_delta", fragmentation._compute_delta)
    monkeypatch.setattr(scorers, "fragmentation_delta", fragmentation._compute_delta)
    assert place() == reused

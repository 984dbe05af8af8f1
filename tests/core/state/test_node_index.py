"""Placement through the sorted node index equals a full scan as the fleet fills and empties."""

import pytest

from raftalloc.core.codec import entries
from raftalloc.core.encoding.blocks import CommandColumns
from raftalloc.core.fastpath import kernel_call
from raftalloc.core.fastpath.kernel import KERNEL
from raftalloc.core.machine import apply
from raftalloc.core.model.commands import SPREAD, Command, CommandEnvelope, Entry, Release
from raftalloc.core.model.records import GRANTED
from raftalloc.core.state.fleet import node_index
from tests.core.support.commands import allocate, node
from tests.core.support.harness import Harness
from tests.marks import slow_after_first
from tools.support.choices import SeededRandom

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("demands", slow_after_first([6, 30, 50]), ids="{} demands".format)
def test_indexed_placement_equals_a_full_scan(demands, monkeypatch):
    """A leaf size of four forces frequent splits and rebalancing."""
    assert KERNEL.load()
    monkeypatch.setattr(node_index, "LEAF_SIZE_MIN", 4)
    rng, sizes = SeededRandom(demands), range(1, 9)
    states = {ranked_min: Harness(replicas=None).state for ranked_min in (1, 1 << 30)}
    requests = [
        allocate("a", cpu=rng.choice(sizes), memory=rng.choice(sizes)) for _ in range(demands)
    ]
    batch: list[Command] = [
        node(f"n{at}", cpu=8 * rng.choice(sizes), memory=8 * rng.choice(sizes)) for at in range(200)
    ]
    held: list[Release] = []
    leaf_counts = []
    for index in range(2, 71):
        entry, encodings = (
            Entry(index, "r1", CommandColumns.from_envelopes(list(map(CommandEnvelope, batch)))),
            set(),
        )
        for ranked_min, state in states.items():
            monkeypatch.setattr(kernel_call, "RANKED_MIN", ranked_min)
            applied = apply(state, entry, index)
            encodings.add(entries.encode_events(applied.events))
        assert len(encodings) == 1
        if leaves := states[1].fleet.node_index._tree:
            leaf_counts.append(leaves.leaf_count.item(0))
        held += [
            Release(each.subject, each.token, "a")
            for each in applied.outcomes
            if each.status == GRANTED
        ]
        release_odds = (True, False, *[index % 24 > 12] * 5)
        batch = [
            held.pop(rng.choice(range(len(held))))
            if rng.choice(release_odds) and held
            else rng.choice(requests)
            for _ in range(100)
        ]
        batch.append(allocate("a", cpu=1, policy=SPREAD))  # changes a node between two runs
    assert leaf_counts != sorted(leaf_counts), "leaves were split and rebalanced"

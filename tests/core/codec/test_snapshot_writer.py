"""Incremental snapshot encoding. The core harness also checks it while the state changes."""

import pytest

from raftalloc.core.codec import entries, snapshot_writer
from raftalloc.core.model import commands
from tests.core.support.walk import Walk
from tools.support.choices import SeededRandom


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.slow
def test_output_does_not_depend_on_step_size(seed, monkeypatch):
    walk, rng = Walk(replicas=None), SeededRandom(seed)
    walk.setup(rng)
    walk.submit(rng, commands.OpenSession())
    for _ in range(12):
        walk.simple_batch(rng)
    walk.flush()
    state = walk.harness.state
    before, steps = entries.encode_state(state), sum(1 for _ in entries.SnapshotWriter(state))
    assert state.allocations.table.high_water > 8
    for name in ("ROWS_PER_STEP", "RECORDS_PER_STEP", "VALUES_PER_STEP"):
        monkeypatch.setattr(snapshot_writer, name, 3)
    assert entries.encode_state(state) == before
    assert sum(1 for _ in entries.SnapshotWriter(state)) > steps + 100


def test_closing_early_releases_views_and_chunks():
    walk, rng = Walk(replicas=None), SeededRandom(1)
    walk.setup(rng)
    table = walk.harness.state.allocations.table
    writer = entries.SnapshotWriter(walk.harness.state)
    next(iter(writer))
    assert table._snapshots
    writer.close()
    assert not table._snapshots
    assert writer.chunks == []

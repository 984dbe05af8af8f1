"""The fast and slow paths produce identical events and state, in cases that random histories rarely reach."""

import pytest

from raftalloc.core import settle
from raftalloc.core.codec import entries
from raftalloc.core.encoding.blocks import CommandColumns
from raftalloc.core.fastpath import kernel, kernel_call, quota_guard, runner
from raftalloc.core.fastpath.kernel import KERNEL, Kernel, hash_code, run
from raftalloc.core.fastpath.runner import count_eligible
from raftalloc.core.machine import apply
from raftalloc.core.model import commands
from raftalloc.core.model.commands import (
    Allocate,
    CommandEnvelope,
    Cordon,
    Entry,
    Origin,
    RegisterNode,
    Release,
    Uncordon,
)
from raftalloc.core.model.records import GRANTED
from raftalloc.core.scheduler import admission
from raftalloc.core.state import sessions
from raftalloc.core.state.allocations.table import AllocationTable
from raftalloc.core.state.quotas.tree import Quotas
from raftalloc.core.state.root import State
from tests.core.support.busy_walks import busy_walk
from tests.core.support.commands import allocate
from tests.core.support.harness import new_state
from tests.core.support.replicas import use_kernel
from tests.core.support.walk import Walk
from tests.marks import campaign, heavy_after_first, slow_after_first
from tools.support.choices import SeededRandom

HANDLED_STATE = {
    State: {
        "access", "allocations", "caches", "budgets", "deadlines", "delegations",
        "demand_mix", "dormant_searches", "fleet", "freed", "index",
        "kinds", "label_index", "meters", "next_id", "now_ms", "planned_starts", "pools", "preemptions", "prices",
        "queue", "quotas", "operations", "recovery", "reservations", "rules", "_rules_version", "sessions",
        "strings", "templates",
        "throttle", "token", "waits",
    },
    Quotas: {
        "_bounded_chains", "_chains",
        "_chain_offsets", "_held_cells", "_rows", "_used_cells", "adjustments", "agent_usage",
        "allocations", "allocations_max", "burstable", "bursts", "child_counts", "child_rows",
        "free_rows", "held", "history", "implicit", "lending", "limit", "lineage", "names",
        "needs_overrun_check", "overruns", "parents", "soft", "specs", "used", "version",
        "nominal_shares", "timed", "versions", "weights",
        "implicit_count", "is_collecting", "last_used_ms", "was_collecting",
        "implied_sums", "model_lists", "sum_columns",
    },
}  # fmt: skip
"""The attributes of the state that `core/fastpath/eligibility.py` accounts for."""


@pytest.mark.parametrize("part", HANDLED_STATE, ids=lambda part: part.__name__)
def test_every_state_attribute_is_handled(part):
    """If new state affects Allocate or Release, handle it in `eligibility`, then list it here."""
    assert set(vars(part())) == HANDLED_STATE[part]


def test_every_allocation_column_is_handled():
    """A new column must be handled in `eligibility.SLOW_PATH_COLUMNS` and in `commit`."""
    assert list(AllocationTable().table.columns)[-1] == "devices_changed_ms"
    assert len(AllocationTable().table.columns) == 36


@pytest.fixture(params=[False, True], ids=["", "little at a time"])
def bounds(request, monkeypatch):
    """Run with the real limits on timers per entry and session size, and with limits small enough to reach."""
    if request.param:
        monkeypatch.setattr(settle, "FIRED_MAX", 2)
        monkeypatch.setattr(admission, "ADMITTED_MAX", 2)
        monkeypatch.setattr(sessions, "SEQUENCE_WINDOW", 24)


@pytest.mark.parametrize("seed", heavy_after_first(range(campaign(short=1, long=8))))
@pytest.mark.usefixtures("bounds")
@pytest.mark.heavy
def test_paths_agree_on_a_busy_fleet(seed):
    assert busy_walk(seed, 60, Walk.simple_batch).harness.replicas.batched > 60


@pytest.mark.slow
@pytest.mark.parametrize("seed", campaign(short=[2], long=[2, 4]))
@pytest.mark.usefixtures("bounds")
def test_paths_agree_on_renewals(seed):
    """Include pending requests, reservations, and occasional invalid or repeated renewals."""
    walk, rng = Walk(), SeededRandom(seed)
    walk.setup(rng)
    walk.submit(rng, commands.OpenSession())
    between = (
        walk.burst, walk.burst, walk.simple_batch, walk.reserve, walk.change_fleet,
        walk.set_limit, walk.advance, walk.advance_to_deadline,
        walk.change_allocation, walk.retry,
    )  # fmt: skip
    renewed = 0
    for _ in range(80):
        rng.choice(between)(rng)
        walk.flush()
        live, before = sorted(walk.world.live), walk.harness.replicas.batched
        for _ in range(rng.choice((9, 20, 40)) if live else 0):
            grant = walk.world.live[rng.choice(live)].grant
            token = grant.token + rng.choice([0] * 30 + [1])
            extension_ms = rng.choice([0] * 30 + [500])
            renew = commands.Renew(grant.allocation_id, token, grant.agent_id, extension_ms)
            walk.batch.append(
                CommandEnvelope(
                    renew, Origin("local") if rng.choice(range(20)) else walk.origin(rng)
                )
            )
        walk.flush()
        renewed += walk.harness.replicas.batched - before
    assert renewed > 60


@pytest.mark.parametrize("seed", slow_after_first(range(campaign(short=1, long=6))))
def test_paths_agree_while_filling_a_large_fleet(seed, monkeypatch):
    """Fill and rebalance several index leaves, with both the Python and the compiled kernel.

    There are more distinct demands than the cache holds. Nodes and requested kinds change between entries.
    """
    monkeypatch.setattr(kernel_call, "RANKED_MIN", 1)
    compiled = Kernel()
    assert compiled.load()
    assert compiled.run is not None
    rng, slow = SeededRandom(seed), new_state()
    paths = [(run, new_state()), (compiled.run, new_state())]
    sizes = (1000, 4000, 16_000, 64_000)
    fleet: list[commands.Command] = [
        RegisterNode(
            f"n{at}",
            provider=False,
            capacity=(("cpu", rng.choice(sizes)), ("disk", 500), ("memory", rng.choice(sizes))),
        )
        for at in range(300)
    ]
    fleet += [Cordon(f"n{at}") for at in range(0, 300, 41)]
    fleet.append(commands.SetQuota("t", "root", (("cpu", 900_000),)))
    # One request waits for quota and one for a node, while the others stay batched.
    fleet.append(commands.SetQuota("poor", "root", (("cpu", 1),)))
    fleet += [allocate("poor", cpu=1), allocate("poor", cpu=1, wait_ms=10**6)]
    fleet += [allocate("z", disk=500, duration_ms=900), allocate("z", disk=500, wait_ms=10**6)]
    held: list[Release] = []
    batch = fleet
    for index in range(1, 16):
        entry = Entry(index, "r1", tuple(map(CommandEnvelope, batch)))
        applied = apply(slow, entry, index)
        for loop, batched in paths:
            with use_kernel(loop):
                same = apply(
                    batched,
                    Entry(index, "r1", CommandColumns.from_envelopes(entry.envelopes)),
                    index,
                )
            assert entries.encode_events(same.events) == entries.encode_events(applied.events)
            assert entries.encode_state(batched) == entries.encode_state(slow)
        granted = [outcome for outcome in applied.outcomes if outcome.status == GRANTED]
        held += [
            Release(outcome.subject + at, outcome.token + at, "a")
            for outcome in granted
            for at in range(outcome.count)
        ]
        batch = []
        for _ in range(120):
            if rng.choice((True, False, False)) and held:
                batch.append(held.pop(rng.choice(range(len(held)))))
                continue
            demand = (
                ("cpu", rng.choice((500, 1000, 2000, 3000))),
                *([("disk", rng.choice((50, 100)))] if index % 4 == 3 else []),
                (
                    "memory",
                    rng.choice((100, 200, 300, 400, 500, 700, 1000, 2000, 3000, 5000, 9000)),
                ),
            )
            count = rng.choice((1, 1, 1, 4))
            batch.append(Allocate("a", "t", "", commands.LOW, demand, count=count))
        batch += rng.choice(
            (
                [],
                [Cordon(f"n{rng.choice(range(300))}")],
                [Uncordon(f"n{at}") for at in range(0, 300, 41)],
                [RegisterNode(f"more{index}", provider=False, capacity=(("cpu", 64_000),))],
                [Allocate("a", "t", "", commands.LOW, (("memory", 10),), policy=commands.SPREAD)],
            )
        )
    assert len(held) > 400


@pytest.mark.slow
def test_paths_agree_on_historical_usage():
    """The half-life is short enough that the decay weights are rescaled."""
    walk, rng = Walk(), SeededRandom(5)
    walk.setup(rng)
    walk.submit(rng, commands.SetQueue(half_life_ms=20))
    walk.submit(rng, commands.OpenSession())
    for _ in range(20):
        walk.simple_batch(rng)
        walk.advance(rng)
    walk.flush()
    assert walk.harness.replicas.batched > 20
    assert walk.harness.state.quotas.history.since_ms > 1_000_000


def test_retried_batch_is_rescanned_only_occasionally(monkeypatch):
    """Every retry takes the slow path. Scanning the rest of the batch each time would be quadratic."""
    KERNEL.load()
    if KERNEL.run is None:
        monkeypatch.setattr(KERNEL, "run", run)
    scanned = 0

    def counted(state, run):
        nonlocal scanned
        scanned += len(run.is_release)
        return count_eligible(state, run)

    monkeypatch.setattr(runner, "count_eligible", counted)
    state, count = new_state(), 1000
    register = RegisterNode("n1", provider=False, capacity=(("cpu", 1 << 40),))
    opened = apply(
        state,
        Entry(1, "n1", [CommandEnvelope(register), CommandEnvelope(commands.OpenSession())]),
        1,
    )
    session = opened.outcomes[-1].subject
    request = allocate("a", cpu=1)
    apply(
        state, Entry(2, "n1", [CommandEnvelope(request)]), 2
    )  # the agent's quota exists from here on
    batch = [
        CommandEnvelope(request, commands.Origin("local", session, at + 1)) for at in range(count)
    ]
    data = entries.encode_entry(Entry(2, "n1", batch))
    first = apply(state, entries.decode_entry(data), 3)
    assert scanned == count
    again = apply(state, entries.decode_entry(data), 4)
    assert [each.subject for each in again.outcomes] == [each.subject for each in first.outcomes]
    assert scanned < 10 * count


def test_kernel_cache_key_covers_its_dependencies(monkeypatch):
    """numba checks only a function's own file, so its name must encode its callees and their constants."""
    before = hash_code((run, quota_guard.fits_quotas))
    assert hash_code((run, quota_guard.fits_quotas)) == before
    assert hash_code((run, kernel.try_place)) != before
    monkeypatch.setattr(quota_guard, "NO_LIMIT", 5)
    assert hash_code((run, quota_guard.fits_quotas)) != before

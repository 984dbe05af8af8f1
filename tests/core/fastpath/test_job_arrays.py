"""The paths agree on job arrays and gangs, however many members fit."""

import pytest

from raftalloc.core.encoding.blocks import CommandColumns
from raftalloc.core.encoding.results import filter_by_type
from raftalloc.core.fastpath import runner
from raftalloc.core.fastpath.job_arrays import count_requested
from raftalloc.core.machine import apply
from raftalloc.core.model import commands, records
from raftalloc.core.model.commands import COUNT_MAX, CommandEnvelope, Entry, Origin
from raftalloc.core.model.events import Ended, Granted
from tests.core.support.busy_walks import busy_walk
from tests.core.support.commands import allocate, node, provider, quota, vector
from tests.core.support.harness import Harness, new_state
from tests.core.support.replicas import FastPathReplica, use_kernel
from tests.core.support.walk import Walk
from tests.marks import campaign, slow_after_first
from tools.support.choices import RandomSource, SeededRandom

COUNTS = (1, 1, 1, 2, 3, 7, 12, 40)


def random_batch(walk: Walk, rng: RandomSource) -> None:
    """Mix arrays with simple requests and releases. A few arrays wait or need the slow path."""
    live = sorted(walk.world.live)
    for _ in range(rng.choice((1, 2, 5, 12))):
        origin = walk.origin(rng)
        if rng.choice((True, False)) and live:
            grants = [
                walk.world.live[rng.choice(live)].grant for _ in range(rng.choice((1, 5, 20)))
            ]
            for grant in grants:
                release = commands.Release(grant.allocation_id, grant.token, grant.agent_id)
                walk.batch.append(CommandEnvelope(release, Origin(grant.principal)))
            continue
        demand = vector({rng.choice(("cpu", "memory", "api_quota")): rng.choice((1, 50, 400))})
        command = walk.allocate_command(
            rng, demand=demand, gpu_models=(), constraints=(), count=rng.choice(COUNTS),
            gang=not rng.choice(range(4)), policy=commands.BEST_FIT, protected=False, requeue=False,
            wait_ms=rng.choice((0, 0, 0, 0, 0, 200)),
        )  # fmt: skip
        walk.batch.append(CommandEnvelope(command, origin))
        if origin.session or origin.key:
            walk.retryable.append(walk.batch[-1])
    walk.flush()


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(campaign(short=1, long=6)))
def test_paths_agree_on_arrays_in_a_busy_fleet(seed):
    """Full quotas and nodes admit some members or none, and commands are retried."""
    assert busy_walk(seed, 30, random_batch).harness.replicas.batched > 60


@pytest.fixture
def harness() -> Harness:
    """Build a fleet that fits 50 members, with a quota that allows 20."""
    harness = Harness(replicas=FastPathReplica)
    opened = harness.apply(
        1, [commands.OpenSession(), node("n1", cpu=30), node("n2", cpu=20), quota("few", cpu=20)]
    )
    assert opened.outcomes[0].subject == 1
    return harness


@pytest.mark.parametrize("agent", ["few", "new"])
@pytest.mark.parametrize("wait_ms", [0, 1000])
@pytest.mark.parametrize("others", [0, 5])
def test_oversized_array_starts_the_members_that_fit(harness, agent, wait_ms, others):
    """A retry in the session gets the same outcome, even if the other members are pending."""
    array = allocate(agent, cpu=1, count=60, wait_ms=wait_ms)
    between = [CommandEnvelope(allocate("few", cpu=1, count=2))] * others
    batch = [*between, CommandEnvelope(array, Origin("local", 1, 1)), *between]
    applied = harness.apply(2, batch)
    fit = (20 if agent == "few" else 50) - 2 * others
    granted = applied.outcomes[others]
    assert (granted.status, granted.count) == (records.GRANTED, fit)
    outcome = [
        event for event in filter_by_type(applied.events, Granted) if isinstance(event, Granted)
    ]
    assert [event.request_id for event in outcome].count(granted.subject) == fit
    assert harness.state.pending_count() == (wait_ms > 0)
    retry = harness.apply(3, [*between, CommandEnvelope(array, Origin("local", 1, 1))]).outcomes[-1]
    assert (retry.subject, retry.count, retry.replayed) == (granted.subject, fit, True)


@pytest.mark.slow
def test_kernel_run_is_limited_to_the_maximum_array_size(monkeypatch):
    """The memory for one run is bounded, whatever the entry requests."""
    made: list[int] = []
    decide = runner.execute_run

    def watched(state, run):
        made.append(len(run.is_release))
        return decide(state, run)

    monkeypatch.setattr(runner, "execute_run", watched)
    state = new_state()
    apply(
        state,
        Entry(1, "r1", [CommandEnvelope(node("n1", cpu=10**6)), CommandEnvelope(allocate(cpu=1))]),
        1,
    )
    batch = [CommandEnvelope(allocate(cpu=1, count=COUNT_MAX // 4 - 1))] * 6
    assert (
        count_requested(batch)
        == count_requested(CommandColumns.from_envelopes(batch))
        == 6 * (COUNT_MAX // 4 - 1)
    )
    with use_kernel():
        apply(state, Entry(2, "r1", CommandColumns.from_envelopes(batch)), 2)
    assert state.live_count() == 1 + count_requested(batch)
    assert made == [COUNT_MAX - 4, COUNT_MAX // 2 - 2]


@pytest.mark.parametrize("count", [20, 21, 50])
@pytest.mark.parametrize("agent", ["few", "new", "old"])
def test_gang_starts_whole_or_not_at_all(harness, agent, count):
    """If the quota exists, the members that fit are counted before the kernel places them."""
    harness.apply(2, [quota("old")] if agent == "old" else [])
    granted = harness.apply(3, [allocate(agent, cpu=1, count=count, gang=True)]).outcomes[0]
    assert granted.count == (0 if agent == "few" and count > 20 else count)


@pytest.mark.parametrize("seed", slow_after_first(range(campaign(short=4, long=24))))
def test_paths_agree_on_gangs_that_barely_fit(seed):
    """The kernel must not stop half way: a gang that is counted wrongly would stop every replica."""
    harness, rng, now_ms = Harness(replicas=FastPathReplica), SeededRandom(seed), 1
    live: dict[int, Granted] = {}
    fleet: list[commands.Command] = [
        node(f"n{at}", cpu=rng.choice((3, 5, 8, 13)), memory=rng.choice((4, 9, 20)))
        for at in range(rng.choice((2, 5, 8)))
    ]
    fleet += [provider(f"p{at}", api_quota=rng.choice((3, 7, 11))) for at in range(2)]
    fleet += [quota("team", cpu=rng.choice((6, 15, 40)))]
    fleet += [
        quota(name, rng.choice(("team", "root")), cpu=rng.choice((5, 12, 30))) for name in "ab"
    ]
    harness.apply(now_ms, fleet)
    for _ in range(25):
        now_ms += rng.choice((0, 0, 1, 5, 50))
        kinds = rng.choice((("cpu",), ("memory",), ("cpu", "memory"), ("cpu", "api_quota")))
        request = allocate(
            rng.choice("ab"), **{kind: rng.choice((1, 1, 2, 3)) for kind in kinds},
            count=rng.choice((2, 3, 5, 8, 13)), gang=rng.choice((True, True, True, False)),
            duration_ms=rng.choice((0, 0, 20, 100)), wait_ms=rng.choice((0, 0, 1000)),
            priority=rng.choice(commands.PRIORITIES),
        )  # fmt: skip
        batch: list[commands.Command] = [request]
        if rng.choice((True, False)) and live:
            grant = live[rng.choice(sorted(live))]
            batch.append(commands.Release(grant.allocation_id, grant.token, grant.agent_id))
        record = harness.apply(now_ms, batch).events
        for each in (one.event for one in record):
            if isinstance(each, Granted):
                live[each.allocation_id] = each
            elif isinstance(each, Ended):
                del live[each.allocation_id]

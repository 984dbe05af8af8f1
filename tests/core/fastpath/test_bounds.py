"""The paths agree at the limits on work per entry and on table sizes."""

from collections import Counter
from collections.abc import Sequence

import pytest

from raftalloc.core import settle
from raftalloc.core.codec import entries
from raftalloc.core.decide.allocations import build_ended_event
from raftalloc.core.encoding.blocks import RecordColumns
from raftalloc.core.encoding.results import count_by
from raftalloc.core.machine import apply
from raftalloc.core.model import commands, records
from raftalloc.core.model.commands import Command, CommandEnvelope, Entry, Origin
from raftalloc.core.model.events import Ended
from raftalloc.core.model.quotas.periods import DAY
from raftalloc.core.model.records import Outcome
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.state.root import State
from raftalloc.core.state.sessions import SEQUENCE_WINDOW
from tests.core.support.commands import allocate, node, quota
from tests.core.support.harness import Harness
from tests.core.support.replicas import FastPathReplica, use_kernel
from tools.support.choices import SeededRandom

DAY_MS = 86_400_000


@pytest.fixture
def harness() -> Harness:
    return Harness(replicas=FastPathReplica)


def renewals(granted: Sequence[Outcome]) -> list[Command]:
    return [commands.Renew(each.subject, each.token, "a") for each in granted]


def test_snapshot_in_progress_is_unaffected_by_lookup_growth(harness):
    """The kernel rebuilds the lookup table, so the old contents must be copied first."""
    harness.apply(1, [node("n1", cpu=10**6)])
    granted = harness.apply(1, [allocate(cpu=1)] * 40).outcomes
    before, writer = (
        entries.encode_state(harness.replicas.fast),
        entries.SnapshotWriter(harness.replicas.fast),
    )
    releases = [commands.Release(each.subject, each.token, "a") for each in granted[:10]]
    harness.apply(2, [*releases, *[allocate(cpu=1)] * 60])
    for _ in writer:
        continue
    assert b"".join(writer.chunks) == before


@pytest.mark.slow
def test_mass_expiry_is_not_outrun_by_renewals(harness):
    """A limited number of leases expire before each command."""
    harness.apply(1000, [node("n1", cpu=10**6)])
    granted = harness.apply(1000, [allocate(cpu=1, lease_ttl_ms=1000)] * 1500).outcomes
    renewed = harness.apply(2000, renewals(granted[1100:1200])).outcomes
    assert sum(each.status == records.REJECTED for each in renewed) > 90


@pytest.mark.slow
def test_mass_admission_interleaves_with_renewals(harness):
    harness.apply(1000, [node("n1", cpu=100)])
    granted = harness.apply(1000, [allocate(cpu=1, lease_ttl_ms=10**6)] * 100).outcomes
    harness.apply(1000, [allocate(cpu=1, wait_ms=10**6)] * 2500)
    harness.apply(1500, [node("n2", cpu=5000), *renewals(granted[:20])])
    assert harness.state.live_count() == 2600


@pytest.mark.slow
def test_late_sequences_are_applied_without_evicting_newer_ones(harness):
    """Clients rely on a session keeping its highest WINDOW sequences, in any arrival order."""

    def attempts(*sequences: int) -> list[CommandEnvelope]:
        return [
            CommandEnvelope(allocate(cpu=1), Origin("local", session, each)) for each in sequences
        ]

    ahead = SEQUENCE_WINDOW + 1000
    opened = harness.apply(1000, [node("n1", cpu=10**9), commands.OpenSession(), allocate(cpu=1)])
    session = opened.outcomes[1].subject
    harness.apply(1001, attempts(ahead))
    harness.apply(1002, attempts(*range(1001, ahead - 20)))
    late = harness.apply(1003, attempts(*range(ahead - 20, ahead))).outcomes
    assert {each.status for each in late} == {records.GRANTED}
    kept = harness.apply(1004, attempts(*range(ahead + 1, ahead + 501), 1501, 1502)).outcomes
    assert kept[-1].replayed
    assert kept[-2].replayed
    harness.apply(1005, attempts(*range(ahead + 501, ahead + 3 * SEQUENCE_WINDOW)))
    assert len(harness.state.sessions.sessions[session].outcomes) <= 2 * SEQUENCE_WINDOW
    gone = harness.apply(1006, attempts(1502, ahead + 2 * SEQUENCE_WINDOW)).outcomes
    assert (gone[0].status, gone[1].replayed) == (records.REJECTED, True)


def test_first_grant_after_an_idle_period_starts_a_new_period(harness):
    harness.apply(1000, [node("n1", cpu=10**6), quota("a", "root"), commands.SetQueue(reset=DAY)])
    harness.apply(3 * DAY_MS, [allocate(cpu=1)] * 40)
    harness.apply(3 * DAY_MS + 5, [allocate(cpu=1)] * 40)


@pytest.mark.parametrize("fired_max", [37, 1_000])
def test_paths_agree_on_mass_expiry(harness: Harness, monkeypatch, fired_max: int):
    """Mix leases, durations and slow-path allocations with queue deadlines and admissions."""
    monkeypatch.setattr(settle, "FIRED_MAX", fired_max)
    slow = []

    def counted(state: State, row: int, reason: str) -> Ended:
        slow.append(state is harness.replicas.fast)
        return build_ended_event(state, row, reason)

    monkeypatch.setattr(settle, "build_ended_event", counted)
    rng, times = SeededRandom(fired_max), (1_000, 1_500, 2_000, 2_500)
    harness.apply(1, [*(node(f"n{at}", cpu=50) for at in range(6)), quota("t", cpu=300)])
    harness.apply(
        2,
        [
            allocate(
                rng.choice("abc"),
                cpu=1,
                lease_ttl_ms=rng.choice(times),
                duration_ms=rng.choice((0, *times)),
                requeue=at % 50 == 1,
                terms=PlacementSpec(labels=(("app", "x"),) * (at % 50 == 0)),
                wait_ms=10,
            )
            for at in range(300)
        ],
    )
    harness.apply(
        3,
        [
            allocate("w", cpu=cpu, wait_ms=wait_ms)
            for cpu in (2, 50)
            for wait_ms in (999, 1_200, 9_000)
        ],
    )
    reasons: Counter[str] = Counter()
    for at_ms in (1_600, 1_600, 1_600, 3_000, 3_000, 3_000):
        reasons.update(count_by(harness.apply(at_ms, [commands.Tick()]).events, Ended, "reason"))
    assert (set(reasons), reasons.total()) == ({"LEASE_EXPIRED", "DURATION_ENDED"}, 300)
    assert 0 < sum(slow) < 20
    assert harness.replicas.fast.live_count() >= 2, "requests with long waits have started"


def test_slow_path_command_does_not_decode_the_rest_of_the_batch(harness: Harness, monkeypatch):
    harness.apply(1, [node("n", cpu=1_000), allocate("a", cpu=1)])
    many: list[Command] = [allocate("a", cpu=1)] * 50
    batch = list(
        map(CommandEnvelope, [*many, commands.Tick(), *many, allocate("a", cpu=999), *many])
    )
    entry = entries.decode_entry(entries.encode_entry(Entry(2, "r1", batch)))
    monkeypatch.delattr(RecordColumns, "records")
    with use_kernel():
        outcomes = apply(harness.replicas.fast, entry, harness.state.index + 1).outcomes
    assert [outcomes[row].status for row in (101, -1)] == [records.REJECTED, records.GRANTED]

"""Grants among many reservations: the kernel, the filtered slow path and a plain search all agree."""

from collections import Counter

import numpy as np
import pytest

from raftalloc.core.codec import entries
from raftalloc.core.encoding.blocks import CommandColumns
from raftalloc.core.encoding.results import OutcomeColumns, Outcomes, filter_by_type
from raftalloc.core.evolve.reservations import _at_risk_suited_to
from raftalloc.core.fastpath import kernel, kernel_call, runner
from raftalloc.core.invariants import check
from raftalloc.core.machine import apply
from raftalloc.core.model import commands
from raftalloc.core.model.commands import IN, CommandEnvelope, Constraint, Entry
from raftalloc.core.model.events import Ended, Granted, ReservationMoved
from raftalloc.core.model.records import DONE, GRANTED, REJECTED
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec
from raftalloc.core.placement import lookahead, pipeline, timeline
from raftalloc.core.placement.at_risk import awaited_rows
from raftalloc.core.placement.invariants import check_reservation_caches
from raftalloc.core.scheduler.reservations import imposed_end
from raftalloc.core.state.reservations.bookings import FOREVER_MS, Booking, Bookings
from raftalloc.core.state.root import RULES_VERSION, State
from tests.core.support.commands import allocate, node, provider, quota, reserve
from tests.core.support.replicas import use_kernel
from tools.support.choices import SeededRandom

MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS


class Replicas:
    """One log on four replicas that must agree byte for byte.

    `plain` tries each node in turn and bisects for imposed ends. `slow` uses the filter. `batched`
    and `restored` use the kernel, and `restored` is sometimes replaced by a snapshot.
    """

    def __init__(self, loop=kernel.run, rules=RULES_VERSION):
        self.plain, self.slow, self.batched, self.restored = (State.genesis() for _ in range(4))
        self.loop, self.now_ms = loop, 1000
        self.seen: Counter[str] = Counter()
        self.in_kernel = 0
        self.submit([commands.SwitchRules(rules)])

    def submit(self, batch, after_ms=0):
        self.now_ms += after_ms
        envelopes, index = tuple(map(CommandEnvelope, batch)), self.plain.index + 1
        with use_kernel(None), pytest.MonkeyPatch.context() as patch:
            others = [apply(self.slow, Entry(self.now_ms, "r1", envelopes), index)]
            patch.setattr(pipeline, "exclude_booked", lambda *_: None)
            patch.setattr(imposed_end, "likely_run", lambda *_: None)
            self.plain.caches.spare.shape = (
                0,
                0,
                0,
            )  # Rebuilt from the allocations for each entry.
            applied = apply(self.plain, Entry(self.now_ms, "r1", envelopes), index)
        entry = Entry(self.now_ms, "r1", CommandColumns.from_envelopes(envelopes))
        with use_kernel(self.loop):
            others += [apply(state, entry, index) for state in (self.restored, self.batched)]
        events, data = entries.encode_events(applied.events), entries.encode_state(self.plain)
        for other, state in zip(others, (self.slow, self.restored, self.batched), strict=True):
            assert list(other.outcomes) == list(applied.outcomes)
            assert entries.encode_events(other.events) == events
            assert entries.encode_state(state) == data
        assert check(self.batched) == []
        assert list(check_reservation_caches(self.slow)) == []
        outcomes = others[-1].outcomes
        parts = outcomes.parts if isinstance(outcomes, Outcomes) else ()
        self.in_kernel = sum(len(each.status) for each in parts if isinstance(each, OutcomeColumns))
        self.seen.update(type(record.event).__name__ for record in applied.events)
        return applied

    def restore(self):
        self.restored = entries.decode_state(entries.encode_state(self.batched))


def on_host(number):
    return (Constraint("host", IN, (str(number),)),)


def host(number, devices=(), **capacity):
    return node(f"n{number}", devices, attributes=(("host", str(number)),), **capacity)


def granted(applied):
    return list(filter_by_type(applied.events, Granted))


class Workload:
    """Random requests on a fleet where most nodes have several reservations."""

    def __init__(self, replicas, seed, nodes):
        self.replicas, self.rng, self.nodes = replicas, SeededRandom(seed), nodes
        self.live: dict[int, Granted] = {}
        fleet = [self.node(at) for at in range(nodes)]
        limits = [quota("team", cpu=nodes * 17), quota("a", "team"), quota("b", "team"), quota("c")]
        self.submit([*fleet, provider("p", api_quota=10**6), *limits])
        self.submit([self.reservation() for _ in range(4 * nodes)])

    def submit(self, batch, after_ms=1):
        applied = self.replicas.submit(batch, after_ms)
        self.live.update((event.allocation_id, event) for event in granted(applied))
        for event in filter_by_type(applied.events, Ended):
            del self.live[event.allocation_id]

    def node(self, number):
        rng = self.rng
        devices = ("T4", "T4", "A100", "A100")[: rng.choice((0, 2, 4))]
        return host(number, devices, cpu=rng.choice((16, 24, 32)), memory=rng.choice((40, 64)))

    def reservation(self):
        rng = self.rng
        return reserve(
            rng.choice("abc"), cpu=rng.choice(range(2, 12)), memory=rng.choice(range(2, 30)),
            **rng.choice(({}, {}, {"gpu": 600}, {"gpu": 1000})),
            start_ms=self.replicas.now_ms + rng.choice(range(1, 60)) * 5 * MINUTE_MS,
            duration_ms=rng.choice((10, 60, 600)) * MINUTE_MS,
            constraints=rng.choice(((), *[on_host(rng.choice(range(self.nodes)))] * 3)),
        )  # fmt: skip

    def request(self, **settings):
        rng, state = self.rng, self.replicas.plain
        # An end that coincides with a start is the edge case.
        edges = [
            at - self.replicas.now_ms - 1 for at in state.reservations.bookings.starts().tolist()
        ]
        exact = max(1, rng.choice(edges or [1]) + rng.choice((0, 1)))
        defaults = {
            "cpu": rng.choice(range(1, 7)),
            **rng.choice(({}, *[{"memory": rng.choice(range(1, 12))}] * 4)),
            **rng.choice(({"api_quota": 1}, *[{}] * 9)),
            "duration_ms": rng.choice((0, 0, exact, exact, MINUTE_MS, 9 * HOUR_MS)),
            "lease_ttl_ms": rng.choice((0, 0, 0, HOUR_MS)),
        }
        return allocate(rng.choice("abc"), **{**defaults, **settings})

    def some_live(self, count):
        ids = [self.rng.choice(list(self.live)) for _ in range(count if self.live else 0)]
        return [self.live[each] for each in dict.fromkeys(ids)]

    def churn(self):
        """Plain requests, with some releases between them."""
        batch = [self.request() for _ in range(self.nodes // 2)]
        for grant in self.some_live(self.nodes // 4):
            release = commands.Release(grant.allocation_id, grant.token, grant.agent_id)
            batch.insert(self.rng.choice(range(len(batch))), release)
        self.submit(batch)

    def unusual_requests(self):
        rng = self.rng
        combined = PlacementSpec(scorers=(("best_fit", 1), ("spread", 2)))
        self.submit([
            *(self.request(gpu=rng.choice((300, 700, 1000, 2000, 3000))) for _ in range(6)),
            self.request(gpu=1000, gpu_models=("A100",)), self.request(gpu=500, count=3, gang=True),
            self.request(policy=commands.SPREAD), self.request(terms=combined),
            self.request(count=10), self.request(count=10, gang=True),
        ])  # fmt: skip

    def extensions_and_moves(self):
        batch = []
        for grant in self.some_live(6):
            holder = grant.allocation_id, grant.token, grant.agent_id
            batch.append(commands.Renew(*holder, self.rng.choice((MINUTE_MS, HOUR_MS))))
        self.submit([*batch, *(commands.Migrate(each.allocation_id) for each in self.some_live(2))])

    def bookings(self):
        reservations = self.replicas.plain.reservations.by_id
        batch = [self.reservation() for _ in range(4)]
        batch += [commands.CancelReservation(self.rng.choice([0, *reservations])) for _ in range(3)]
        for reservation_id in [key for key, each in reservations.items() if each.open][:3]:
            agent = reservations[reservation_id].event.agent_id
            batch.append(allocate(agent, cpu=1, reservation_id=reservation_id))
        self.submit(batch)

    def fleet(self):
        number = self.rng.choice(range(self.nodes))
        changes = (
            commands.MarkLost(f"n{number}"), commands.MarkLost(f"n{number}"), self.node(number),
            commands.Cordon(f"n{number}"), host(self.nodes + number, ("T4",) * 9, cpu=20, memory=9),
            *(commands.MarkReturned(self.replicas.plain.fleet.ids[row]) for row in self.replicas.plain.fleet.lost_ms),
        )  # fmt: skip
        self.submit([self.rng.choice(changes), quota("b", self.rng.choice(("team", "")))])

    def waiters(self):
        priority = self.rng.choice((commands.MEDIUM, commands.CRITICAL))
        large = {"cpu": 14, "duration_ms": 4 * MINUTE_MS, "wait_ms": 20 * MINUTE_MS}
        busy = [on_host(each.node_id[1:]) for each in self.some_live(3)]
        self.submit([self.request(**large, priority=priority, constraints=each) for each in busy])

    def pause(self):
        self.submit([commands.Tick()], self.rng.choice((1, 5, 20)) * MINUTE_MS)


def run_workload(replicas, seed, nodes, rounds):
    workload, in_kernel = Workload(replicas, seed, nodes), 0
    steps = (
        workload.unusual_requests, workload.extensions_and_moves, workload.bookings, workload.fleet,
        workload.waiters, workload.pause, replicas.restore,
    )  # fmt: skip
    for step in range(rounds):
        workload.churn()
        in_kernel += replicas.in_kernel
        steps[step % len(steps)]()
        workload.rng.choice(steps)()
        state = replicas.batched
        suited = [bool(_at_risk_suited_to(state, row)) for row in range(len(state.fleet.ids))]
        assert awaited_rows(state)[: len(suited)].tolist() == suited
    return in_kernel


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("seed", "nodes", "rules", "preemption"),
    [
        (0, 12, RULES_VERSION, commands.NO_PREEMPTION),
        *(
            pytest.param(*values, marks=pytest.mark.heavy)
            for values in (
                (1, 30, 2, commands.LOWER_PRIORITY),
                (2, 30, 1, commands.LOWER_PRIORITY),
                (3, 80, RULES_VERSION, commands.NO_PREEMPTION),
            )
        ),
    ],
)
def test_all_paths_agree_on_a_booked_fleet(seed, nodes, rules, preemption):
    replicas = Replicas(rules=rules)
    replicas.submit([commands.SetQueue(preemption=preemption)])
    assert run_workload(replicas, seed, nodes, rounds=16) > nodes
    expected = ("Promised", "Refused", "Renewed", "Migrating", "ReservationOpened")
    assert all(replicas.seen[name] for name in expected), replicas.seen


@pytest.mark.heavy
@pytest.mark.parametrize("compiled", [False, True])
def test_the_index_skips_only_nodes_that_a_reservation_needs(compiled, monkeypatch):
    """Many leaves, more shapes than are cached, and a fleet that fills until ends are imposed."""
    monkeypatch.setattr(kernel_call, "RANKED_MIN", 1)
    loaded = kernel.Kernel()
    assert not compiled or loaded.load()
    replicas = Replicas(loaded.run or kernel.run)
    workload, in_kernel = Workload(replicas, 4 + compiled, 150), 0
    workload.submit([quota("team")])
    for step in range(24):
        workload.churn()
        in_kernel += replicas.in_kernel
        if step % 3 == 2:
            workload.rng.choice((workload.bookings, workload.extensions_and_moves))()
    assert in_kernel > 1500


@pytest.fixture(params=[1, 1000], ids=["indexed", "scanned"])
def replicas(request, monkeypatch):
    monkeypatch.setattr(kernel_call, "RANKED_MIN", request.param)
    return Replicas()


def book_all(replicas, nodes):
    """Reserve 6 of each node's 10 cores, each node one hour later than the one before."""
    windows = [
        reserve(cpu=6, start_ms=(at + 1) * HOUR_MS, duration_ms=HOUR_MS, constraints=on_host(at))
        for at in range(nodes)
    ]
    applied = replicas.submit([*(host(at, cpu=10) for at in range(nodes)), *windows])
    assert {outcome.status for outcome in applied.outcomes} == {DONE}
    return [outcome.subject for outcome in applied.outcomes[nodes:]]


@pytest.mark.heavy
def test_any_number_of_booked_nodes_is_batched(replicas):
    book_all(replicas, 100)
    events = granted(replicas.submit([allocate(cpu=2)] * 200))
    assert replicas.in_kernel == 200
    assert [event.node_id for event in events] == [f"n{at // 2}" for at in range(200)]


def test_a_grant_may_end_when_a_reservation_starts(replicas):
    book_all(replicas, 2)
    late, exact = (allocate(cpu=5, duration_ms=HOUR_MS - replicas.now_ms + by) for by in (1, 0))
    assert [event.node_id for event in granted(replicas.submit([late, late, exact]))] == [
        "n1",
        "n1",
        "n0",
    ]
    assert replicas.in_kernel == 3


def test_the_kernel_imposes_the_latest_end_unless_it_is_near(replicas):
    book_all(replicas, 3)
    replicas.submit([commands.Tick()], HOUR_MS - MINUTE_MS)
    applied = replicas.submit([allocate(cpu=10, lease_ttl_ms=9 * HOUR_MS)] * 3)
    ends = [(event.node_id, event.ends_ms, event.expires_ms) for event in granted(applied)]
    assert ends == [("n2", 3 * HOUR_MS, 3 * HOUR_MS), ("n1", 2 * HOUR_MS, 2 * HOUR_MS)]
    assert (replicas.in_kernel, applied.outcomes[2].status) == (3, REJECTED)


@pytest.mark.slow
def test_a_cancelled_reservation_reopens_a_node_that_searches_skipped(replicas):
    ids = book_all(replicas, 100)
    replicas.submit([allocate(cpu=4)] * 90)
    assert granted(replicas.submit([allocate(cpu=4)]))[0].node_id == "n90"
    replicas.submit([commands.CancelReservation(ids[50])])
    assert granted(replicas.submit([allocate(cpu=4)]))[0].node_id == "n50"


def test_quota_is_booked_at_its_peak_and_not_its_sum(replicas):
    replicas.submit([quota("a", cpu=16)])
    book_all(replicas, 20)
    outcomes = replicas.submit([allocate(cpu=1)] * 10).outcomes
    assert (replicas.in_kernel, outcomes[-1].status) == (10, GRANTED)
    assert granted(replicas.submit([allocate(cpu=1)]))[0].ends_ms == HOUR_MS


@pytest.mark.parametrize(("count", "is_batched"), [(20, True), (21, False)])
def test_a_gang_is_batched_if_it_fits_beside_the_reservations(
    replicas, monkeypatch, count, is_batched
):
    book_all(replicas, 10)
    start_gang, results = runner.start_gang, []

    def recorded(*arguments):
        results.append(start_gang(*arguments))
        return results[-1]

    monkeypatch.setattr(runner, "start_gang", recorded)
    events = granted(replicas.submit([allocate(cpu=2, count=count, gang=True)]))
    assert (len(events), results) == (count, [is_batched] * 2)
    assert bool(events[0].ends_ms) != is_batched


@pytest.mark.parametrize("demand", [{"cpu": 3}, {"gpu": 1000}, {"gpu": 600}])
def test_the_slow_path_examines_one_node(demand, monkeypatch):
    """Every reservation leaves one GPU, but no GPU is left by both reservations of a node."""
    replicas = Replicas()
    replicas.submit([host(at, ("T4", "A100"), cpu=10) for at in range(20)])
    replicas.submit([
        reserve(cpu=4, gpu=1000, gpu_models=(model,), start_ms=hour * HOUR_MS, duration_ms=1, constraints=on_host(at))
        for at in range(19) for hour, model in ((1, "T4"), (2, "A100"))
    ])  # fmt: skip
    replicas.submit([allocate(cpu=4, constraints=on_host(at)) for at in range(19)])
    examined = []

    def recorded(state, capacity, row, *rest):
        examined.append(state.fleet.ids[row])
        return lookahead.fit_for_duration(state, capacity, row, *rest)

    monkeypatch.setattr(pipeline, "fit_for_duration", recorded)
    state = replicas.slow
    apply(state, Entry(1, "r1", (CommandEnvelope(allocate(**demand)),)), state.index + 1)
    assert examined == ["n19"]


def test_a_reservation_that_starts_with_a_claim_counts_its_victims_as_ended(replicas):
    settings = commands.SetQueue(preemption=commands.LOWER_PRIORITY, grace_ms=1000, min_run_ms=0)
    replicas.submit([settings, host(0, cpu=10), allocate(cpu=6, priority=commands.LOW)])
    replicas.submit([allocate("b", cpu=5, priority=commands.CRITICAL, wait_ms=HOUR_MS)], 1)
    (claim,) = replicas.plain.planned_starts.by_id.values()
    window = reserve(cpu=3, start_ms=claim.event.start_ms, duration_ms=HOUR_MS)
    assert replicas.submit([window]).outcomes[0].status == DONE
    timeline.full_spare_table(replicas.slow)
    assert len(granted(replicas.submit([allocate(cpu=2)] * 2))) == 1


def put_at_risk(replicas, **settings):
    """Only `n1` could serve the reservation, but it is full. Return the grants on it and on `n2`."""
    window = reserve(cpu=10, start_ms=HOUR_MS, duration_ms=HOUR_MS)
    replicas.submit([host(0, cpu=10), window, host(1, cpu=10), host(2, cpu=9, memory=99)])
    replicas.submit([commands.Cordon("n0"), commands.Cordon("n2")])
    large = granted(replicas.submit([allocate(cpu=5, **settings)] * 2))
    replicas.submit([commands.MarkLost("n0"), commands.Uncordon("n2")])
    assert replicas.plain.reservations.at_risk
    small = granted(replicas.submit([allocate(memory=1, **settings)] * 12))
    assert replicas.in_kernel == 12
    return large, small


def test_a_reservation_at_risk_stops_only_releases_that_could_serve_it(replicas):
    large, small = put_at_risk(replicas)
    releases = [commands.Release(each.allocation_id, each.token, "a") for each in small + large]
    applied = replicas.submit([*releases, allocate(cpu=1)])
    assert replicas.in_kernel >= 12
    assert [event.node_id for event in filter_by_type(applied.events, ReservationMoved)] == ["n1"]
    assert granted(applied)[0].node_id == "n2"


def test_a_reservation_at_risk_stops_only_expiries_that_could_serve_it(replicas, monkeypatch):
    large, _ = put_at_risk(replicas, lease_ttl_ms=1000)
    replicas.submit([commands.Renew(each.allocation_id, each.token, "a") for each in large], 1)
    run_kernel, counts = kernel_call.KernelCall.apply, []

    def recorded(*arguments):
        counts.append(run_kernel(*arguments))
        return counts[-1]

    monkeypatch.setattr(kernel_call.KernelCall, "apply", recorded)
    applied = replicas.submit([commands.Tick()], 2000)
    assert counts == [12, 12]
    assert [event.node_id for event in filter_by_type(applied.events, ReservationMoved)] == ["n1"]


def test_a_booking_without_an_end_has_a_peak():
    bookings = Bookings()
    bookings.replace(1, [Booking(1, 0, 1, 0, 0, 5, 100, FOREVER_MS)])
    bookings.replace(2, [Booking(2, 0, 2, 0, 0, 3, 200, 300)])
    assert bookings.quota_peaks([-1, 0, 0], np.full((3, 1), fill_value=True)).tolist() == [
        [8],
        [5],
        [3],
    ]
    windows = ((0, 100), (0, 101), (0, FOREVER_MS), (300, FOREVER_MS))
    assert [bookings.quota_peak(0, 0, *each, lambda *_: True) for each in windows] == [0, 5, 8, 5]


def test_cached_quota_peaks_equal_a_sum_at_every_start():
    rng, bookings, parents, live = SeededRandom(1), Bookings(), [-1, 0, 1, 1, 0, 2], {}
    subtrees = ([0, 1, 2, 3, 4, 5], [1, 2, 3, 5], [2, 5], [3], [4], [5])
    for _ in range(200):
        key, start_ms = rng.choice(range(1, 15)), rng.choice(range(9))
        owner, end_ms = rng.choice(range(6)), rng.choice((start_ms + 1, start_ms + 4, FOREVER_MS))
        slots = rng.choice(((), (0,), (0, 1), (1, -1)))
        live[key] = [Booking(key, 0, owner, 0, slot, key, start_ms, end_ms) for slot in slots]
        bookings.replace(key, live[key])
        wanted = np.array([[rng.choice((True, False)) for _ in range(2)] for _ in parents])
        peaks = bookings.quota_peaks(parents, wanted)
        for row, slot in np.argwhere(wanted).tolist():
            found = [
                b
                for each in live.values()
                for b in each
                if b.quota in subtrees[row] and b.slot == slot
            ]
            sums = [
                sum(b.amount for b in found if 0 < b.start_ms <= at < b.end_ms) for at in range(9)
            ]
            assert peaks[row, slot] == max(sums)


def test_a_deleted_quota_leaves_no_peak_behind():
    replicas = Replicas()
    window = reserve("old", cpu=6, start_ms=HOUR_MS, duration_ms=HOUR_MS)
    made = replicas.submit(
        [quota("old"), host(0, cpu=99), window, reserve(cpu=1, start_ms=HOUR_MS, duration_ms=1)]
    )
    cancel = commands.CancelReservation(made.outcomes[2].subject)
    applied = replicas.submit([cancel, commands.DeleteQuota("old")])
    assert [outcome.status for outcome in applied.outcomes] == [DONE, DONE]


def test_stale_caches_are_reported():
    replicas = Replicas()
    book_all(replicas, 2)
    state = replicas.batched
    timeline.full_spare_table(state).arrays.free[state.kinds.column("cpu"), 0] += 1
    state.reservations.bookings.quota_peaks(state.quotas.parents, state.quotas.used < 0)[0] += 1
    np.invert(awaited_rows(state), out=awaited_rows(state))
    assert len(check(state)) == 3

"""GPUs, pools, constraints, taints and rejections stay in the kernel, and change no byte."""

from collections.abc import Sequence
from dataclasses import replace

import pytest

from raftalloc.core.codec import entries
from raftalloc.core.encoding.blocks import CommandColumns
from raftalloc.core.encoding.results import OutcomeColumns, Outcomes, filter_by_type
from raftalloc.core.fastpath import kernel, kernel_call
from raftalloc.core.fastpath.kernel import KERNEL
from raftalloc.core.invariants import check
from raftalloc.core.machine import ApplyResult, apply
from raftalloc.core.model import commands, rejections
from raftalloc.core.model.commands import (
    CRITICAL,
    IN,
    LOW,
    NOT_IN,
    Command,
    CommandEnvelope,
    Constraint,
    Entry,
    OpenSession,
    Origin,
    Release,
    SetQueue,
    SwitchRules,
)
from raftalloc.core.model.events import Ended, Granted, ReservationMade
from raftalloc.core.model.fleet.pools import SetPool
from raftalloc.core.model.quotas.quota_spec import ANY_VERSION, QuotaNode, QuotaSpec
from raftalloc.core.model.scheduling.placement_spec import PlacementSpec, Toleration
from raftalloc.core.model.scheduling.reservation_templates import ON_WORKFLOW_END
from raftalloc.core.state.fleet import node_index
from raftalloc.core.state.fleet.node_filters import FILTERS_MAX
from raftalloc.core.state.root import RULES_VERSION, State
from tests.core.support.commands import allocate, code_of, node, provider, quota, reserve
from tests.core.support.replicas import use_kernel
from tests.marks import campaign
from tools.support.choices import SeededRandom

HOUR_MS = 3_600_000
TENANTS = ("a", "b", "owner")
SPOT = PlacementSpec(tolerations=(Toleration("spot"),))


class Replicas:
    """One log, applied with NumPy alone, with the compiled search, and by both forms of the kernel."""

    def __init__(self, *setup: Command, rules: int = RULES_VERSION) -> None:
        assert KERNEL.load()
        self.reference, self.searching, self.compiled, self.interpreted = (
            State() for _ in range(4)
        )
        self.index, self.at_ms = 0, 1000
        self.live: dict[int, Release] = {}
        self.runs: list[OutcomeColumns] = []
        """The kernel's runs in the last entry."""
        self.submit([SwitchRules(rules), *map(quota, TENANTS), *setup])

    def submit(self, submitted: Sequence[Command | CommandEnvelope]) -> ApplyResult:
        self.index += 1
        envelopes = tuple(
            each if isinstance(each, CommandEnvelope) else CommandEnvelope(each)
            for each in submitted
        )
        entry = Entry(self.at_ms, "r1", envelopes)
        batch = replace(entry, envelopes=CommandColumns.from_envelopes(envelopes))
        with use_kernel(None):
            expected = apply(self.reference, entry, self.index)
        results = [(self.searching, apply(self.searching, entry, self.index))]
        for state, loop in ((self.interpreted, kernel.run), (self.compiled, KERNEL.run)):
            with use_kernel(loop):
                results.append((state, apply(state, batch, self.index)))
        events, data = entries.encode_events(expected.events), entries.encode_state(self.reference)
        for state, result in results:
            assert list(result.events) == list(expected.events)
            assert list(result.outcomes) == list(expected.outcomes)
            assert entries.encode_events(result.events) == events
            assert entries.encode_state(state) == data
        assert check(self.compiled) == []
        parts = result.outcomes.parts if isinstance(result.outcomes, Outcomes) else ()
        self.runs = [part for part in parts if isinstance(part, OutcomeColumns)]
        for event in filter_by_type(expected.events, Granted, Ended):
            if isinstance(event, Granted):
                self.live[event.allocation_id] = Release(
                    event.allocation_id, event.token, event.agent_id
                )
            elif isinstance(event, Ended):
                del self.live[event.allocation_id]
        return expected

    def in_one_run(self, *submitted: Command | CommandEnvelope) -> ApplyResult:
        applied = self.submit(submitted)
        assert [len(run.status) for run in self.runs] == [len(submitted)]
        return applied

    def places(self, *submitted: Command) -> list[tuple[str, ...]]:
        """Return the suppliers and GPUs of each grant, all of which one run must make."""
        grants = filter_by_type(self.in_one_run(*submitted).events, Granted)
        return [
            (*dict.fromkeys(each.suppliers), *(device for device, _ in each.devices))
            for each in grants
            if isinstance(each, Granted)
        ]


@pytest.fixture(params=["scanned", "indexed"])
def _either_search(request, monkeypatch):
    monkeypatch.setattr(kernel_call, "RANKED_MIN", 1 if request.param == "indexed" else 1 << 30)
    monkeypatch.setattr(node_index, "LEAF_SIZE_MIN", 4)


pytestmark = pytest.mark.usefixtures("_either_search")


def in_pool(name: str) -> tuple[tuple[str, str], ...]:
    return (("pool", name),)


def test_fractions_share_the_fullest_gpu_and_whole_ones_go_in_order():
    replicas = Replicas(node("n", ("T4", "A100", "A100", "A100")))
    assert replicas.places(
        allocate(gpu=600, gpu_models=("a100",)),
        allocate(gpu=300),
        allocate(gpu=2000),
        allocate(gpu=200),
    ) == [("n", "1"), ("n", "1"), ("n", "0", "2"), ("n", "3")]
    replicas.in_one_run(*replicas.live.values())
    assert replicas.places(allocate(gpu=4000)) == [("n", "0", "1", "2", "3")]


def test_the_last_of_64_gpus():
    replicas = Replicas(node("n", ("T4",) * 63 + ("H100",)))
    assert replicas.places(allocate(gpu=500, gpu_models=("H100",))) == [("n", "63")]
    replicas.in_one_run(*replicas.live.values())
    assert len(replicas.places(allocate(gpu=63_000, gpu_models=("T4",)))[0]) == 64


def test_a_soft_taint_is_a_last_resort():
    replicas = Replicas(node("spot", cpu=3, soft_taints=(("spot", ""),)), node("plain", cpu=4))
    batch = [allocate(cpu=1, terms=SPOT), *[allocate(cpu=2)] * 3]
    assert replicas.places(*batch) == [("spot",), ("plain",), ("plain",), ("spot",)]


def test_a_pool_confines_nodes_and_providers():
    replicas = Replicas(
        SetPool("own", dedicated_to=("owner",)),
        node("open", cpu=20),
        node("own", cpu=10, attributes=in_pool("own")),
        provider("open-api", api_quota=10),
        provider("own-db", db_connections=20, attributes=in_pool("own")),
    )
    assert replicas.places(
        allocate("a", cpu=1, api_quota=1),
        allocate("owner", cpu=1, db_connections=1),
        allocate("owner", cpu=1, db_connections=1, terms=PlacementSpec(pool="own")),
    ) == [("open-api", "open"), ("own", "own-db"), ("own", "own-db")]


def test_a_dedicated_pool_fills_before_a_tighter_shared_node():
    replicas = Replicas(
        SetPool("own", dedicated_to=("owner",)),
        node("open", cpu=4),
        node("own", cpu=10, attributes=in_pool("own")),
    )
    assert replicas.places(*[allocate("owner", cpu=4)] * 3) == [("own",), ("own",), ("open",)]


def test_a_dedicated_provider_fills_before_a_tighter_shared_one():
    replicas = Replicas(
        SetPool("own", dedicated_to=("owner",)),
        provider("open", api_quota=4),
        provider("own", api_quota=10, attributes=in_pool("own")),
    )
    grants = filter_by_type(replicas.submit([allocate("owner", api_quota=4)] * 3).events, Granted)
    assert [each.suppliers for each in grants] == [("own",), ("own",), ("open",)]


@pytest.mark.slow
def test_more_filters_than_the_table_holds():
    names = [f"n{at}" for at in range(FILTERS_MAX + 5)]
    replicas = Replicas(*(node(name, cpu=9, attributes=(("host", name),)) for name in names))
    for order in (names, names[::-1]):
        batch = [allocate(cpu=1, constraints=(Constraint("host", IN, (name,)),)) for name in order]
        granted = filter_by_type(replicas.submit(batch).events, Granted)
        assert [each.node_id for each in granted if isinstance(each, Granted)] == order
        assert len(replicas.runs[0].status) == FILTERS_MAX


def test_rejections_do_not_split_a_run():
    replicas = Replicas(node("n", ("T4",), cpu=10), quota("b", cpu=1))
    session = replicas.submit([OpenSession()]).outcomes[0].subject
    replicas.submit([allocate(cpu=1)] * 2)
    first, second = replicas.live.values()
    batch = [
        allocate(cpu=11),
        allocate(cpu=5),
        allocate(cpu=5),
        allocate(cpu=5),
        first,
        first,
        replace(second, token=99),
        allocate(cpu=5),
        allocate("b", cpu=1),
        allocate("b", cpu=1),
        allocate(gpu=1000, gpu_models=("A100",)),
    ]
    named = [
        CommandEnvelope(each, Origin("local", session, at)) for at, each in enumerate(batch, 1)
    ]
    outcomes = replicas.in_one_run(*named).outcomes
    assert [code_of(each) if each.rejection else "" for each in outcomes] == [
        rejections.UNSATISFIABLE,
        "",
        rejections.NO_CAPACITY,
        rejections.NO_CAPACITY,
        "",
        rejections.ALREADY_ENDED,
        rejections.STALE_TOKEN,
        rejections.NO_CAPACITY,
        "",
        rejections.QUOTA_EXCEEDED,
        rejections.UNSATISFIABLE,
    ]
    assert outcomes[2].rejection != outcomes[7].rejection, (
        "each rejection reports the usage at its position"
    )
    retried = replicas.submit(named).outcomes
    assert [(each.replayed, each.rejection) for each in retried] == [
        (True, each.rejection) for each in outcomes
    ]


def test_a_member_is_batched_unless_its_shared_reservation_has_room():
    window = reserve("b", cpu=4, start_ms=0, duration_ms=HOUR_MS, shared_with=("a",))
    replicas = Replicas(node("n", cpu=100), window)
    replicas.in_one_run(allocate(cpu=5), allocate(cpu=1, duration_ms=2 * HOUR_MS))
    drawn = filter_by_type(replicas.submit([allocate(cpu=2)] * 3).events, Granted)
    assert [bool(each.reservation_id) for each in drawn] == [True, True, False]
    replicas.in_one_run(*[allocate(cpu=2)] * 3)


def test_a_watched_workflow_is_batched_between_its_start_and_its_end():
    watch = reserve(
        cpu=1, start_ms=0, duration_ms=9, trigger="w", trigger_on=ON_WORKFLOW_END, wait_ms=HOUR_MS
    )
    replicas = Replicas(node("n", cpu=100), watch, allocate(cpu=1))
    replicas.in_one_run(*[allocate(cpu=1)] * 5)
    *others, last = replicas.live.values()
    applied = replicas.submit([*others, last, allocate(cpu=1)])
    assert len(replicas.runs[0].status) == len(others)
    assert len(list(filter_by_type(applied.events, ReservationMade))) == 1


def random_node(rng: SeededRandom, name: str) -> Command:
    pool = rng.choice(((), (), in_pool("own"), in_pool("open")))
    return node(
        name,
        rng.choice(((), ("T4",) * 2, ("A100",) * 4, ("T4", "A100", "T4"))),
        cpu=rng.choice((16, 32, 64)),
        memory=rng.choice((32, 64)),
        attributes=(*pool, ("zone", rng.choice("xyz"))),
        taints=rng.choice(((), (), (), (), (("spot", ""),))),
        soft_taints=rng.choice(((), (), (("spot", ""),), (("old", ""), ("spot", "")))),
    )


def random_request(rng: SeededRandom) -> commands.Allocate:
    amounts = {"cpu": rng.choice((1, 2, 8)), "memory": rng.choice((2, 8))}
    amounts |= rng.choice(({}, {}, {"gpu": rng.choice((200, 450, 1000, 2000))}, {"api_quota": 3}))
    zones = (Constraint("zone", rng.choice((IN, NOT_IN)), (rng.choice("xy"),)),)
    count = rng.choice((1,) * 40 + (3, 9))
    return allocate(
        rng.choice(TENANTS),
        **amounts,
        gpu_models=rng.choice(((), (), ("T4",), ("A100", "H100"))) if "gpu" in amounts else (),
        constraints=rng.choice(((), (), zones)),
        terms=replace(
            rng.choice((PlacementSpec(), PlacementSpec(), SPOT)),
            pool=rng.choice(("", "", "", "", "open", "own")),
        ),
        priority=rng.choice((LOW, LOW, CRITICAL)),
        duration_ms=rng.choice((0, HOUR_MS // 4, HOUR_MS, 4 * HOUR_MS)),
        protected=rng.choice((False, False, True)),
        workflow_id=rng.choice("wxyz"),
        count=count,
        gang=count > 1 and rng.choice((False, True)),
    )


def random_change(rng: SeededRandom, name: str, at_ms: int, feature: str) -> list[Command]:
    """Return a change to the fleet, and more of the feature under test."""
    changes: list[Command] = [
        commands.Cordon(name),
        commands.Uncordon(name),
        random_node(rng, name),
        commands.RemoveNode(name, force=True),
        commands.MeasureNode(name, (("cpu", rng.choice((100, 950))),), HOUR_MS),
        SetPool("own", ANY_VERSION, dedicated_to=rng.choice(((), ("owner",), ("owner", "b")))),
        SetPool("open", ANY_VERSION, policy=rng.choice((0, 0, 0, commands.SPREAD))),
    ]
    found = [rng.choice(changes)]
    for _ in range({"reservations": 4, "queue": 1}.get(feature, 0)):
        amounts = rng.choice(({"cpu": 14}, {"cpu": 8, "gpu": 700}, {"gpu": 2000}))
        if feature == "queue":
            batch = rng.choice((amounts, {"cpu": 64}, {"gpu": 4000}))
            found.append(allocate(**batch, wait_ms=2 * HOUR_MS, duration_ms=HOUR_MS))
        else:
            start_ms = at_ms + rng.choice((1, 2, 3, 6)) * HOUR_MS // 2
            found.append(reserve(**amounts, start_ms=start_ms, duration_ms=HOUR_MS))
    return found


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(campaign(short=1, long=4)))
@pytest.mark.parametrize("feature", ["rules 1", "agent limits", "reservations", "queue"])
def test_random_workload(feature, seed):
    rng, names = SeededRandom(seed), [f"n{at}" for at in range(24)]
    replicas = Replicas(
        *(random_node(rng, name) for name in names),
        provider("api", api_quota=60),
        provider("own-api", api_quota=30, attributes=in_pool("own")),
        quota("b", cpu=150),
        SetQueue(cpu_threshold=80, order=rng.choice((commands.PRIORITY, commands.FIFO))),
        rules=1 if feature == "rules 1" else RULES_VERSION,
    )
    if feature == "agent limits":
        spec = QuotaSpec(agent_limits=(("cpu", 120),))
        replicas.submit([commands.ApplyQuotas((QuotaNode("a", "", allowance=spec),))])
    sessions = [0, *(each.subject for each in replicas.submit([OpenSession()] * 2).outcomes)]
    sequence = batched = rejected = 0
    for _ in range(16):
        replicas.at_ms += rng.choice((1, HOUR_MS // 8))
        replicas.submit(random_change(rng, rng.choice(names), replicas.at_ms, feature))
        live, batch = list(replicas.live.values()), []
        for _ in range(40):
            is_release = live and rng.choice(range(4)) == 0
            command = rng.choice(live) if is_release else random_request(rng)
            session, sequence = rng.choice(sessions), sequence + 1
            batch.append(CommandEnvelope(command, Origin("local", session, session and sequence)))
        replicas.submit(batch)
        batched += sum(len(run.status) for run in replicas.runs)
        rejected += sum(len(run.rejections) for run in replicas.runs)
    assert batched > 20
    assert rejected

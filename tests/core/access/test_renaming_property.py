"""Giving one tenant's agents, workflows and labels the other's names changes no event or outcome."""

from dataclasses import replace

import pytest

from raftalloc.core.model import commands as c
from raftalloc.core.model.cluster import access
from raftalloc.core.model.quotas.quota_spec import PREEMPT, REFUSE, Budget
from raftalloc.core.model.rules import RULES
from raftalloc.core.model.scheduling.placement_spec import Affinity, PlacementSpec, Spread
from raftalloc.core.model.scheduling.reservation_templates import FireTrigger
from raftalloc.core.model.throttling import throttle
from tests.core.support.budgets import set_quota
from tests.core.support.commands import allocate, node, quota, quota_with, reserve
from tests.core.support.harness import Harness
from tests.marks import campaign, heavy_after_first
from tools.support.choices import SeededRandom

pytestmark = pytest.mark.slow

TENANTS, MARK, MINUTE = ("risk", "trading"), "~own", 60_000


class Run:
    """One random history. Every name that `trading` chooses ends with `suffix`."""

    def __init__(self, seed, suffix, **options):
        self.rng, self.suffix = SeededRandom(seed), suffix
        pick = self.pick
        rate = throttle.LimitSpec((throttle.Rate("requests", 2, MINUTE, 2),))
        own = throttle.LimitSpec((throttle.Rate("requests", 1, pick(1, 5) * MINUTE, 1),))
        per_workflow = (
            set_quota("q", workflow_budgets={"tokens": 3}).nodes[0].allowance.workflow_budgets
        )
        self.harness = Harness(
            *(node(f"n{n}", cpu=6, attributes=(("zone", str(n % 2)),)) for n in range(3)),
            *map(quota, TENANTS),
            *(quota(f"{name}.etl", name) for name in TENANTS),
            *(access.Bind(name, "operator", name, "", c.CRITICAL) for name in TENANTS),
            quota_with(
                "root",
                agent_limits=pick((), (("cpu", 5),), (("cpu", 5),)),
                agent_allocations_max=pick(-1, 3),
                workflow_budgets=pick(
                    (), (), (Budget("cpu", 2_000, at_zero=pick(REFUSE, PREEMPT)),), per_workflow
                ),
                soft=pick(False, False, False, True),
            ),
            c.SetQueue(backfill=pick(*c.BACKFILLS), preemption=pick(*c.PREEMPTIONS), min_run_ms=0),
            throttle.SetRateLimit("llm", "", rate),
            *(throttle.SetRateLimit("llm", f"agent:agent1{end}", own) for end in ("", MARK)),
            reserve(
                "pot", cpu=3, start_ms=0, duration_ms=pick(1, 60) * MINUTE, shared_with=TENANTS
            ),
            **options,
        )

    def pick(self, *choices):
        return self.rng.choice(choices)

    def name(self, tenant, stem):
        return f"{stem}{self.pick(1, 2)}{self.suffix * (tenant == 'trading')}"

    def owner(self, tenant):
        return {
            "agent": self.name(tenant, "agent"),
            "agent_type": self.pick(tenant, f"{tenant}.etl"),
            "workflow_id": self.name(tenant, "workflow"),
            "priority": self.pick(*c.PRIORITIES),
            "cpu": self.pick(1, 1, 2, 4),
            "duration_ms": self.pick(1, 2, 10) * MINUTE,
        }

    def request(self, tenant):
        pick, key = self.pick, self.pick("app", "agent", "workflow")
        rule = pick("", "zone"), (key, self.name(tenant, key))
        terms = PlacementSpec(
            labels=(("app", self.name(tenant, "app")),),
            spread=pick((), (), (Spread(*rule),)),
            affinity=pick(
                (), (Affinity(*rule, pick(True, True, False), pick(False, False, True)),)
            ),
            exclusive=pick(False, False, False, True),
        )
        shape = {"count": pick(1, 1, 2), "gang": pick(False, True), "wait_ms": pick(0, 5 * MINUTE)}
        return [allocate(**self.owner(tenant), **shape, terms=terms, requeue=pick(False, True))]

    def batch(self, tenant):
        return [allocate(**self.owner(tenant) | {"cpu": 1}) for _ in range(8)]

    def booking(self, tenant):
        command = reserve(**self.owner(tenant), start_ms=self.harness.now_ms + MINUTE)
        workflow = self.name(tenant, "workflow")
        waiting = replace(
            command, trigger=workflow, trigger_on=self.pick(0, 1, 2), wait_ms=9 * MINUTE
        )
        name = self.name(tenant, "reservation")
        draw = allocate(**self.owner(tenant), reservation=name, wait_ms=5 * MINUTE)
        return [
            self.pick(
                command,
                replace(command, name=name),
                draw,
                waiting,
                waiting,
                FireTrigger(workflow, (tenant,)),
            )
        ]

    def change(self, tenant):
        grants = [each for each in self.harness.live_grants() if each.principal == tenant]
        if not grants:
            return []
        held = self.pick(*grants)
        key = held.allocation_id, held.token, held.agent_id
        return [
            self.pick(c.Release(*key), c.Resize(*key, (("cpu", 3),)), c.Migrate(key[0], "", MINUTE))
        ]

    def api_call(self, tenant):
        caller = throttle.Caller(
            "llm",
            self.name(tenant, "agent"),
            tenant,
            c.MEDIUM,
            workflow_id=self.name(tenant, "workflow"),
        )
        permit_id = f"p{self.harness.state.index}"
        sleep = self.pick(False, True)
        return [
            throttle.AcquirePermit(
                caller, permit_id, (("requests", 1), ("tokens", 1)), wait=True, sleep=sleep
            )
        ]

    def results(self):
        """Yield the text of each outcome and event, without the suffix."""
        actions = (
            *[self.request] * 4,
            self.batch,
            self.booking,
            self.booking,
            self.change,
            self.change,
        )
        harness = self.harness
        for _ in range(80):
            tenant, seen = self.pick(*TENANTS), len(harness.log)
            commands = self.pick(*actions)(tenant) + self.api_call(tenant)
            outcomes = list(harness.apply(harness.now_ms, commands, c.Origin(tenant)).outcomes)
            harness.advance(self.pick(0, 0, 500, MINUTE))
            yield from (repr(each).replace(MARK, "") for each in outcomes + harness.log[seen:])


def first_difference(seed, **options):
    pairs = zip(
        Run(seed, MARK, replicas=None).results(), Run(seed, "", **options).results(), strict=True
    )
    return next((pair for pair in pairs if pair[0] != pair[1]), None)


@pytest.mark.parametrize("seed", heavy_after_first(range(campaign(short=4, long=500))))
def test_equal_names_change_nothing(seed):
    # Comparing the fast path and restored replicas as well is several times slower.
    assert first_difference(seed, **({} if seed % 10 == 9 else {"replicas": None})) is None


def test_property_fails_without_the_rule(monkeypatch):
    monkeypatch.setitem(RULES, max(RULES), replace(RULES[max(RULES)], tenant_names=False))
    assert first_difference(0, replicas=None)

"""Automatic quota adjustments: when they fire, their effect, and their exact reversal."""

import pytest

from raftalloc.client.model.adjustments import parse_adjustment
from raftalloc.core.codec import entries
from raftalloc.core.machine import next_due_ms
from raftalloc.core.model.commands import ApplyQuotas, Cancel, DeleteQuota, Release, SetQuota, Tick
from raftalloc.core.model.events import QuotaSet
from raftalloc.core.model.quantities import Vector
from raftalloc.core.model.quotas.adjustments import (
    REPLACED,
    Adjustment,
    AdjustmentEnded,
    QuotaAdjusted,
    apply_adjustments,
)
from raftalloc.core.model.quotas.quota_spec import QuotaNode, QuotaSpec
from raftalloc.core.model.records import Quota
from raftalloc.core.query import views
from raftalloc.core.query.explanation.explain import explain_pending
from raftalloc.core.quota import adjustment
from raftalloc.server.convert import quotas
from tests.core.support.adjustment_walk import adjust
from tests.core.support.commands import allocate, code_of, node, not_none
from tests.core.support.harness import Harness
from tests.core.support.walk import Walk
from tests.marks import campaign
from tools.support.choices import SeededRandom

CPU = (("cpu", 4000),)
BUSY = "waits>5s: limit+50%, for=20s"


def rules(**texts: str) -> tuple[Adjustment, ...]:
    """Parse adjustment rules from their text form."""
    messages = [parse_adjustment(name, text, field=name) for name, text in texts.items()]
    return quotas.parse_adjustments("adjustments", messages)


def team(limits: Vector = CPU, *, parent: str = "root", **texts: str) -> ApplyQuotas:
    allowance = QuotaSpec(
        nominal=(("cpu", 2000), ("gpu", 0)), borrowing=(("cpu", 8000),), adjustments=rules(**texts)
    )
    return ApplyQuotas((QuotaNode("team", parent, limits, allowance=allowance),))


def team_view(harness: Harness) -> Quota:
    return not_none(views.quota(harness.state, "team"))


@pytest.fixture
def harness() -> Harness:
    """Build a fleet of ten cores and a team that is limited to four."""
    harness = Harness()
    harness.submit_at(0, node("n1", cpu=10_000))
    return harness


def queue_blocked_request(harness: Harness, at_ms: int, agent: str = "team") -> int:
    """Submit a request that the limit blocks."""
    return harness.submit_at(at_ms, allocate(agent, cpu=4000, wait_ms=10**9)).subject


def test_rule_fires_when_its_condition_becomes_true_and_records_why(harness):
    harness.submit_at(
        0, team(busy="waits>5s, fleet<70%, limit.cpu>100%, waiting>1: limit+50%, for=20s")
    )
    harness.submit_at(0, allocate("team", cpu=4000))
    assert next_due_ms(harness.state) == 0
    queue_blocked_request(harness, 1000)
    assert next_due_ms(harness.state) == 6000
    harness.submit_at(5999, Tick())
    assert harness.last_events(QuotaAdjusted) == []
    harness.submit_at(6000, Tick())
    (fired,) = harness.last_events(QuotaAdjusted)
    assert (fired.before, fired.after, fired.until_ms) == (CPU, (("cpu", 6000),), 26_000)
    assert [(reason.measured, reason.kind) for reason in fired.reasons] == [
        (5000, ""), (400, "cpu"), (1000, "cpu"), (1, "")
    ]  # fmt: skip
    assert next_due_ms(harness.state) == 26_000


def test_explanation_mentions_the_rule(harness):
    harness.submit_at(0, team(busy="waits>5s: limit+100%, for=20s", idle="fleet<1%: limit-50%"))
    harness.submit_at(0, allocate("team", cpu=4000))
    pending = queue_blocked_request(harness, 1000), queue_blocked_request(harness, 2000)
    ((quota, rule),) = not_none(explain_pending(harness.state, pending[0])).rules
    assert (quota, rule.name, rule.steps, rule.due_ms) == ("team", "busy", 0, 6000)
    harness.submit_at(6000, Tick())
    ((_, rule),) = not_none(explain_pending(harness.state, pending[1])).rules
    assert (rule.steps, rule.until_ms, rule.due_ms) == (1, 26_000, 26_000)


def test_no_timer_is_set_while_another_condition_is_false(harness):
    harness.submit_at(0, team(busy="waits>5s, fleet<40%: limit+50%, for=20s"))
    held = harness.submit_at(0, allocate("team", cpu=4000))
    pending = queue_blocked_request(harness, 0)
    assert adjustment.next_due_ms(harness.state) == 0
    harness.submit_at(9000, Release(held.subject, held.token, "team"))
    assert harness.state.pending_count() == 0, "the request started"
    assert harness.last_events(QuotaAdjusted) == []
    harness.submit_at(9000, Cancel(pending, "team"))


CONDITIONS = {
    "waits>0s": True, "waits<1s": False, "waiting>1": True, "waiting<1": False, "fleet>40%": True, "fleet<40%": False,
    "fleet.gpu<1%": False, "limit>100%": True, "limit.gpu<1%": False, "nominal>200%": True, "nominal.cpu<200%": False,
    "nominal.gpu>100%": True,
}  # fmt: skip


@pytest.mark.parametrize("condition", CONDITIONS)
def test_rule_fires_on_each_metric(harness, condition):
    """The team has 2 nominal cores and uses its limit of 4, out of 10. One request has waited a second."""
    harness.submit_at(0, team())
    harness.submit_at(0, allocate("team", cpu=4000))
    queue_blocked_request(harness, 0)
    harness.submit_at(1000, team(rule=f"{condition}: limit+50%"))
    assert bool(harness.last_events(QuotaAdjusted)) == CONDITIONS[condition]


CHANGES = {
    "limit+50%": ({"cpu": 6000}, 1000, 2000, 8000),
    "limit.cpu-1.5": ({"cpu": 2500}, 1000, 2000, 8000),
    "limit+1000%, bound.cpu=7": ({"cpu": 7000}, 1000, 2000, 8000),
    "limit-90%, bound.cpu=3": ({"cpu": 3000}, 1000, 2000, 8000),
    "nominal+20%": ({"cpu": 4000}, 1000, 2400, 8000),
    "nominal.cpu+3": ({"cpu": 4000}, 1000, 5000, 8000),
    "borrowing_limit-100%": ({"cpu": 4000}, 1000, 2000, 0),
    "weight+0.5": ({"cpu": 4000}, 1500, 2000, 8000),
    "weight-50%, bound.weight=0.8": ({"cpu": 4000}, 800, 2000, 8000),
}


@pytest.mark.parametrize("change", CHANGES)
def test_adjustment_changes_effective_but_not_configured_values(harness, change):
    limits, weight, nominal, borrowing = CHANGES[change]
    harness.submit_at(0, team())
    before = team_view(harness)
    harness.submit_at(1000, team(rule=f"fleet<100%: {change}, for=10s, cooldown=1h"))
    quota, lending = team_view(harness), harness.state.quotas.lending
    row, cpu = harness.state.quotas.row("team"), harness.state.kinds.column("cpu")
    assert (dict(quota.effective_limits), quota.effective_weight) == (limits, weight)
    assert (lending.nominal[row, cpu], lending.borrowing[row, cpu]) == (nominal, borrowing)
    assert (quota.limits, quota.weight) == (before.limits, before.weight)
    harness.submit_at(11_000, Tick())
    (ended,) = harness.last_events(AdjustmentEnded)
    assert ended.before != ended.after
    after = team_view(harness)
    assert (after.effective_limits, after.effective_weight) == (before.limits, before.weight)
    assert (lending.nominal[row, cpu], lending.borrowing[row, cpu]) == (2000, 8000)


@pytest.mark.slow
def test_adjustment_steps_up_to_its_bound_and_fully_reverts(harness):
    harness.submit_at(0, team(busy="waits>5s: limit+25%, for=1m, cooldown=10s, bound.cpu=6.5"))
    harness.submit_at(0, allocate("team", cpu=4000))
    pending = queue_blocked_request(harness, 0)
    held = []
    for at_ms in range(0, 60_000, 1000):
        harness.submit_at(at_ms, Tick())
        held += [(at_ms, event.steps, event.after) for event in harness.last_events(QuotaAdjusted)]
    assert held == [
        (5000, 1, (("cpu", 5000),)),
        (15_000, 2, (("cpu", 6000),)),
        (25_000, 3, (("cpu", 6500),)),
        *((at_ms, 3, ()) for at_ms in (35_000, 45_000, 55_000)),
    ], "it stays at its bound while the condition holds"
    harness.submit_at(60_000, Cancel(pending, "team"))
    assert next_due_ms(harness.state) == 115_000, "it ends a minute after the condition last held"
    harness.submit_at(115_000, Tick())
    assert team_view(harness).effective_limits == CPU


def test_step_count_is_limited(harness, monkeypatch):
    monkeypatch.setattr("raftalloc.core.quota.adjustment.STEPS_MAX", 2)
    harness.submit_at(1, team(busy="fleet<100%: limit.cpu+1, for=1m, cooldown=10s"))
    for at_ms, steps, limit in ((10_001, 2, 6000), (20_001, 2, 6000), (30_001, 2, 6000)):
        harness.submit_at(at_ms, Tick())
        assert [event.steps for event in harness.last_events(QuotaAdjusted)] == [steps]
        assert dict(team_view(harness).effective_limits) == {"cpu": limit}


def test_adjustment_reverts_to_the_latest_configured_value(harness):
    harness.submit_at(1, team(rule="fleet<100%: limit+50%, for=10s, cooldown=1h"))
    harness.submit_at(1000, SetQuota("team", "root", (("cpu", 8000),), 3000))
    assert dict(team_view(harness).effective_limits) == {"cpu": 12_000}
    harness.submit_at(1000, SetQuota("team", "root", (("cpu", 8000), ("memory", 1024))))
    assert dict(team_view(harness).effective_limits) == {"cpu": 12_000, "memory": 1536}
    assert harness.last_events(QuotaSet)[0].weight == 3000
    harness.submit_at(10_001, Tick())
    assert dict(team_view(harness).effective_limits) == {"cpu": 8000, "memory": 1024}


def test_changing_or_removing_a_rule_reverts_its_adjustment(harness):
    text = "fleet<100%: limit+50%"
    harness.submit_at(1, team(rule=text, other="fleet<100%: limit.cpu+1"))
    assert dict(team_view(harness).effective_limits) == {"cpu": 7000}
    harness.submit_at(1000, team(other="fleet<100%: limit.cpu+1"))
    (ended,) = harness.last_events(AdjustmentEnded)
    assert (ended.rule, ended.reason, ended.after) == ("rule", REPLACED, (("cpu", 5000),))
    assert dict(team_view(harness).effective_limits) == {"cpu": 5000}, "the other rule stays active"
    harness.submit_at(2000, team(other="fleet<100%: limit.cpu+2"))
    assert dict(team_view(harness).effective_limits) == {"cpu": 6000}, (
        "the changed rule starts again"
    )
    harness.submit_at(3000, team())
    assert team_view(harness).effective_limits == CPU
    assert (
        entries.decode_state(entries.encode_state(harness.state)).quotas.adjustments.activations
        == {}
    )


def test_rules_follow_a_moved_or_deleted_quota(harness):
    harness.submit_at(0, ApplyQuotas((QuotaNode("org", "root", (("cpu", 9000),)),)))
    harness.submit_at(1, team(rule="fleet<100%: nominal+50%, for=10s, cooldown=1h"))
    harness.submit_at(2, team(parent="org", rule="fleet<100%: nominal+50%, for=10s, cooldown=1h"))
    lending, cpu = harness.state.quotas.lending, harness.state.kinds.column("cpu")
    assert lending.quota[harness.state.quotas.row("org"), cpu] == 3000
    harness.submit_at(1000, DeleteQuota("team"))
    harness.submit_at(10_000, Tick())
    assert harness.last_events(AdjustmentEnded) == []
    assert lending.quota[harness.state.quotas.row("root"), cpu] == 0


@pytest.mark.slow
def test_opposing_rules_fire_once_per_cooldown(harness):
    up, down = "limit<100%: limit+100%, cooldown=10s", "limit<50%: limit-50%, cooldown=10s"
    harness.submit_at(1, team(up=up, down=down))
    count, now_ms = 1, 0
    while now_ms < 600_000:
        now_ms = max(next_due_ms(harness.state), now_ms)
        if not next_due_ms(harness.state):
            break
        harness.submit_at(now_ms, Tick())
        count += 1
        assert len(harness.last_events(QuotaAdjusted)) <= 2
    assert count <= 2 * 61, "the cooldowns bound the firings"


def test_adjustment_ends_after_its_duration(harness):
    harness.submit_at(
        1000, team(rule="fleet<100%: limit+50%, until=1970-01-01T00:00:30Z, cooldown=10s")
    )
    assert harness.last_events(QuotaAdjusted)[0].until_ms == 30_000
    harness.submit_at(30_000, Tick())
    assert team_view(harness).effective_limits == CPU
    assert next_due_ms(harness.state) == 0


def test_rule_count_is_limited(harness, monkeypatch):
    monkeypatch.setattr("raftalloc.core.decide.quotas.RULES_MAX", 2)
    text = "waits>5s: limit+50%"
    assert harness.submit_at(0, team(a=text, b=text)).rejection is None
    other = QuotaNode("other", "root", CPU, allowance=QuotaSpec(adjustments=rules(c=text)))
    assert code_of(harness.submit_at(0, ApplyQuotas((other,)))) == "LIMIT_REACHED"
    assert harness.submit_at(0, ApplyQuotas((other,), (("team", -1),))).rejection is None


def test_percentages_round_towards_zero_and_amounts_stay_in_bounds():
    (up, down) = rules(up="fleet<1%: limit+33.3%", down="fleet<1%: limit-33.3%")
    assert apply_adjustments({"cpu": 10}, [(up, 1)]) == {"cpu": 13}
    assert apply_adjustments({"cpu": 10}, [(down, 1)]) == {"cpu": 7}
    assert apply_adjustments({"cpu": 10}, [(down, 9)]) == {"cpu": 0}
    assert apply_adjustments({"cpu": 10}, [(up, 100)], 40) == {"cpu": 40}
    assert apply_adjustments({"cpu": 50}, [(up, 100)], 40) == {"cpu": 50}, (
        "a configured value above the bound stays"
    )


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(campaign(short=3, long=16)))
def test_replicas_agree_under_random_commands(seed):
    """Applied, folded, restored and batched states have the same bytes and keep the invariants."""
    walk, rng, in_force = Walk(), SeededRandom(seed), 0
    walk.setup(rng)
    for _ in range(30):
        adjust(walk, rng)
        for _ in range(4):
            walk.step(rng)
            in_force += bool(walk.harness.state.quotas.adjustments.configured)
    walk.flush()
    assert in_force > 10

"""Seeded property tests: the admission bound, and determinism under arbitrary commands."""

from dataclasses import replace
from fractions import Fraction
from random import Random  # noqa: TID251 - seeded

import pytest

from raftalloc.core.model.commands import HIGH, DeleteQuota, SetQuota, TakeLead
from raftalloc.core.model.records import DONE
from raftalloc.core.model.throttling import throttle
from raftalloc.core.model.throttling.throttle import (
    FALLBACK_MS,
    AdaptivePolicy,
    BreakerPolicy,
    Feedback,
    ResumeProvider,
    SettlePermit,
)
from raftalloc.core.throttle import fallback
from tests.core.support.commands import allocate, provider
from tests.core.support.harness import DAY, MINUTE, SECOND
from tests.core.throttle.harness import NAME, Holder, ThrottleHarness, caller, cost, rate

pytestmark = pytest.mark.slow

RATE, BURST = 20, 100


class Client(Holder):
    """Spends grants late, loses replies, and uses its fallback share whenever it has one."""

    stock = spent = stock_until_ms = share_until_ms = share_used_ms = 0
    share = None

    def exchange(self, rng, delayed):
        harness = self.harness
        self.stock = rng.choice([0, self.stock])
        command = self.command(
            used=cost(self.spent),
            keep=cost(self.stock),
            need=cost(rng.choice([0, 1, 10])),
            want=cost(rng.randrange(80)),
            wait=rng.random() < 0.5,
            sleep=self.sequence % 2 == 0,
            fallback=True,
        )
        self.spent = 0
        if rng.random() < 0.1:
            delayed.append(command)
        elif harness.submit(command).status == DONE and rng.random() < 0.9:
            self.stock = dict(self.record.held).get("requests", 0)
            self.stock_until_ms = harness.now_ms + throttle.SPEND_MS
            if self.record.fallback_until_ms:
                (self.share,) = fallback.share(harness.state.throttle.provider(NAME).spec())
                self.share_until_ms = harness.now_ms + FALLBACK_MS
                self.share_used_ms = self.share_used_ms or harness.now_ms

    def spend(self):
        now_ms, admitted = self.harness.now_ms, 0
        if now_ms < self.stock_until_ms:
            admitted, self.stock = self.stock, 0
            self.spent += admitted
        if now_ms < self.share_until_ms:
            accrued = (now_ms - self.share_used_ms) * self.share.amount // self.share.period_ms
            if accrued:
                admitted += min(accrued, self.share.burst)
                self.share_used_ms = now_ms
        return admitted


def peak_excess(seed):
    """Return the maximum of `admitted - RATE * W` over all intervals of a random run."""
    rng = Random(seed)
    settings = {"fallback_percent": 20, "fallback_clients": 2} if seed % 2 else {}
    harness = ThrottleHarness(rate(RATE, burst=BURST), **settings)
    harness.submit(provider("gateway", api_quota__llm=10**9))
    owner = caller(allocation=harness.submit(allocate(api_quota__llm=120_000)).subject)
    clients = [
        Client(harness, owner),
        *(Client(harness, caller(f"a{n}", f"team{n % 3}")) for n in range(5)),
    ]
    delayed, excess, peak = [], 0, 0
    for _ in range(600):
        elapsed_ms = rng.choices([0, 40, 700, 12_000], [40, 50, 9, 1])[0]
        harness.now_ms += elapsed_ms
        excess = max(0, excess - Fraction(RATE * elapsed_ms, SECOND))
        position = rng.randrange(len(clients))
        actions = {
            "request_tokens": 40,
            "spend": 40,
            "acquire": 8,
            "late": 5,
            "crash": 1,
            "failover": 1,
            "recreate": 1,
        }
        match rng.choices(list(actions), actions.values())[0]:
            case "request_tokens":
                clients[position].exchange(rng, delayed)
            case "spend":
                excess += sum(client.spend() for client in rng.sample(clients, 3))
            case "acquire":
                excess += 5 * harness.admits(5)
            case "late" if delayed:
                harness.submit(rng.choice(delayed))
            case "crash":
                clients[position] = Client(harness, clients[position].caller)
            case "failover":
                harness.restart()
                harness.submit(TakeLead("r2", elapsed_ms))
            case "recreate":
                harness.delete()
                harness.set(rate(RATE, burst=BURST), **settings)
        peak = max(peak, excess)
    return peak


def seeds(quick, total):
    return [pytest.param(n, marks=pytest.mark.slow if n >= quick else ()) for n in range(total)]


@pytest.mark.parametrize("seed", seeds(4, 20))
def test_no_interval_exceeds_the_bound(seed):
    assert peak_excess(seed) <= BURST


def test_the_runs_come_close_to_the_bound():
    assert any(peak_excess(seed) >= 0.9 * BURST for seed in range(20))


def test_the_check_catches_an_implementation_that_ignores_holds(monkeypatch):
    monkeypatch.setattr("raftalloc.core.state.throttle.limits.Limit.held_in", lambda *_: 0)
    assert peak_excess(0) > BURST


def random_command(rng, holders):
    def amount():
        return rng.choice([1, 1, 5, 100, throttle.COST_MAX])

    def amounts():
        return cost(rng.choice([0, 1, amount()]), tokens=rng.choice([0, amount()]))

    holder, permit = rng.choice(holders), rng.choice("pqrs0")
    scope = rng.choice(["", "", "agent:a", "quota:default", "quota:x"])
    keys = [(period, name) for period in (SECOND, DAY) for name in ("requests", "tokens")]
    rates = tuple(rate(amount(), period, amount(), name) for period, name in rng.sample(keys, 2))
    rates += rng.choice([(), (rate(5, dimension=throttle.SLOTS),)])
    spec = throttle.LimitSpec(
        rates,
        *rng.choice([(0, 0), (90, 1), (10, 3)]),
        BreakerPolicy(rng.random() < 0.2, open_ms=100, probes=rng.randint(1, 3)),
        AdaptivePolicy(rng.random() < 0.2, rng.choice([1, 60, 100]), 99),
        own_account=scope == "quota:default" and rng.random() < 0.5,
    )
    trouble = [Feedback(0, 50), Feedback(rate_limited=1), Feedback(billing_error="x")]
    feedback = rng.choices([Feedback(1), *trouble, Feedback(retry_after_ms=DAY)], [60, 4, 4, 1, 1])[
        0
    ]
    feedback = replace(feedback, scope=rng.choice([0, 0, 1, 2, 3]), remaining=amounts())
    fields = {name: amounts() for name in ("used", "keep", "need", "want", "prepaid")}
    fields.update(
        sleep=rng.random() < 0.7, timeout_ms=rng.choice([0, 500]), running=rng.randrange(3)
    )
    token_request = holder.command(
        **fields, wait=True, feedback=feedback, fallback=rng.random() < 0.7, probe=rng.randrange(4)
    )
    acquire = throttle.AcquirePermit(
        holder.caller,
        permit,
        cost(1, tokens=amount()),
        rng.random() < 0.5,
        rng.choice([0, MINUTE]),
        sleep=True,
    )
    weights = {
        token_request: 12,
        acquire: 4,
        SettlePermit(NAME, permit, measured=True, used=amounts(), feedback=feedback): 2,
        throttle.SetRateLimit(NAME, scope, spec): 2,
        throttle.DeleteRateLimit(NAME, scope): 2,
        ResumeProvider(NAME): 1,
        SetQuota(rng.choice("xyz"), rng.choice(["", "x", "y"]), (), rng.choice([1, 10**9])): 2,
        DeleteQuota(rng.choice("xyz")): 1,
        throttle.DropClaims(NAME, (holder.id, permit)): 1,
        allocate(api_quota__llm=amount(), duration_ms=5 * MINUTE): 0.3,
    }
    return rng.choices(list(weights), weights.values())[0]


@pytest.mark.parametrize("seed", seeds(2, 10))
def test_arbitrary_commands_fold_and_restore_identically(seed):
    rng, harness = Random(seed), ThrottleHarness()
    harness.submit(provider("gateway", api_quota__llm=10**15))
    callers = [
        caller(),
        *(caller("a", team) for team in "xyzz"),
        caller("b", priority=HIGH),
        replace(caller("c"), model="large"),
        caller(allocation=1, name=""),
        replace(caller(allocation=3, name=""), model="large"),
    ]
    holders = [Holder(harness, who) for who in callers]
    for step in range(300):
        harness.advance(rng.choices([0, 300, 11 * SECOND, 2 * MINUTE], [50, 45, 4, 1])[0])
        harness.submit(random_command(rng, holders))
        if step % 25 == 0:
            harness.restart()
    harness.assert_replays()

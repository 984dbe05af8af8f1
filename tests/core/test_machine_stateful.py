"""Random command sequences keep the invariants, agree on all replicas and satisfy the oracle."""

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule

from raftalloc.core import settle
from raftalloc.core.codec.entries import encode_state
from raftalloc.core.model.commands import LOWER_PRIORITY, SetQueue
from raftalloc.core.model.events import Granted
from raftalloc.core.model.records import FITS_NOW
from raftalloc.core.query.explanation.explain import explain, explain_pending
from raftalloc.core.scheduler import admission
from raftalloc.core.scheduler.screening import rules3
from tests.core.oracle.explanations import check_explanation
from tests.core.support.replicas import AllReplicas
from tests.core.support.walk import Walk
from tests.marks import campaign, heavy_after_first
from tools.support.choices import HypothesisRandom, SeededRandom

STEPS = campaign(short=100, long=300)
QUEUE_SETTINGS = (
    SetQueue(),
    SetQueue(preemption=LOWER_PRIORITY, grace_ms=500, min_run_ms=0),
    SetQueue(ageing_ms=1000),
)


def explain_and_submit(walk, rng):
    """`explain` must leave the state unchanged, and predict the decision, the members and the node."""
    walk.flush()
    harness, world = walk.harness, walk.world
    before, command = encode_state(harness.state), walk.allocate_command(rng, wait_ms=0)
    predicted = explain(harness.state, command)
    check_explanation(world, predicted, command)
    if world.waiting:
        queued = world.waiting[rng.choice(sorted(world.waiting))].queued
        explanation = explain_pending(harness.state, queued.request_id)
        assert explanation.verdict != FITS_NOW
        check_explanation(world, explanation, queued)
    assert encode_state(harness.state) == before

    request_id = harness.submit(command).subject
    nodes = [each.node_id for each in harness.last_events(Granted) if each.request_id == request_id]
    size = command.count if predicted.verdict == FITS_NOW else 0
    # A job array of which only some members start has the verdict `MUST_WAIT`.
    assert len(nodes) == (predicted.starting if predicted.members else size)
    assert (predicted.verdict == FITS_NOW) == (len(nodes) == command.count)
    assert nodes[:1] in ([], [predicted.chosen])


def reserve_far_ahead(walk, rng):
    """Book far enough ahead to impose an end on requests without a duration."""
    walk.reserve(rng, lead_ms=700_000)


ACTIONS = (*dict.fromkeys(Walk.ACTIONS), Walk.set_budgets, reserve_far_ahead, explain_and_submit)


class RandomCommands(RuleBasedStateMachine):
    @initialize(data=st.data(), queue_settings=st.sampled_from(QUEUE_SETTINGS))
    def setup(self, data, queue_settings):
        self.walk = Walk(queue_settings, oracle=True)
        self.walk.setup(HypothesisRandom(data))

    @rule(data=st.data(), action=st.sampled_from(ACTIONS))
    def act(self, data, action):
        action(self.walk, HypothesisRandom(data))


TestRandomCommands = pytest.mark.heavy(pytest.mark.timeout(600)(RandomCommands.TestCase))
TestRandomCommands.settings = settings(
    max_examples=campaign(short=10, long=300),
    stateful_step_count=campaign(short=40, long=80),
    # Phase.explain traces every line, which takes minutes here.
    phases=[Phase.explicit, Phase.reuse, Phase.generate, Phase.shrink],
    suppress_health_check=[HealthCheck.too_slow, HealthCheck.data_too_large],
)


def run_walk(seed, replicas):
    walk = Walk(QUEUE_SETTINGS[seed % len(QUEUE_SETTINGS)], oracle=True, replicas=replicas)
    rng = SeededRandom(seed)
    walk.setup(rng)
    for step in range(STEPS):
        walk.step(rng)
        if step % 10 == 0:
            explain_and_submit(walk, rng)
        if step == STEPS // 2:
            reserve_far_ahead(walk, rng)
    walk.flush()
    return walk.harness


@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", heavy_after_first(range(campaign(short=4, long=100))))
def test_seeded_walk_satisfies_the_oracle(seed):
    """These logs are longer than those that Hypothesis generates."""
    assert run_walk(seed, None if seed % 4 else AllReplicas).events(Granted)


@pytest.mark.heavy
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", range(campaign(short=1, long=50)))
def test_replicas_agree_when_settle_defers_work(seed, monkeypatch):
    monkeypatch.setattr(settle, "FIRED_MAX", 2)
    monkeypatch.setattr(admission, "ADMITTED_MAX", 2)
    monkeypatch.setattr(rules3, "FREED_ROWS_MAX", 1)
    walk, rng = Walk(), SeededRandom(10_000 + seed)
    walk.setup(rng)
    for _ in range(STEPS):
        walk.step(rng)
    walk.flush()

"""Random walks whose requests have placement rules, checked by the placement oracle."""

from dataclasses import replace
from typing import Any

import pytest

from raftalloc.core.codec.entries import encode_state
from raftalloc.core.decide.allocations import to_queued
from raftalloc.core.model import commands
from raftalloc.core.model.commands import Allocate, CommandEnvelope
from raftalloc.core.model.records import FITS_NOW
from raftalloc.core.model.scheduling.placement_spec import (
    GANG_LAYOUT_NAMES,
    GANG_STRICT_PACK,
    GANG_STRICT_SPREAD,
    Affinity,
    Alternative,
    PlacementSpec,
    Spread,
    Toleration,
)
from raftalloc.core.query.explanation.explain import explain, explain_pending
from tests.core.oracle.placement_spec import PlacementOracle
from tests.core.support.replicas import AllReplicas
from tests.core.support.walk import ONE_IN_EIGHT, ONE_IN_FOUR, ONE_IN_TWO, Walk
from tests.marks import campaign
from tools.support.choices import RandomSource, SeededRandom

SEEDS = range(campaign(short=2, long=100))
STEPS = campaign(short=80, long=300)
KEYS = ("zone", "zone", "", "rack")
LABELS = (("app", "web"), ("app", "web"), ("app", "db"), ("workflow", "w"), ("agent_type", "t0"))
LAYOUTS = (*GANG_LAYOUT_NAMES, GANG_STRICT_SPREAD, GANG_STRICT_PACK)


class TermsWalk(Walk):
    """Adds a random placement spec to three of four requests."""

    def __init__(self, replicas=None) -> None:
        super().__init__(replicas=replicas)
        self.oracle = PlacementOracle()

    def flush(self, *, follower_folds: bool = False) -> None:
        super().flush(follower_folds=follower_folds)
        applied = self.harness.result
        self.oracle.observe(self.harness.entries[-1], applied)

    def allocate_command(self, rng: RandomSource, **fixed: Any) -> Allocate:
        command = super().allocate_command(rng, **fixed)
        if command.reservation_id or rng.choice(ONE_IN_FOUR):
            return command
        return replace(command, terms=self.terms(rng, command))

    def terms(self, rng: RandomSource, command: Allocate) -> PlacementSpec:
        gang = command.gang and command.count > 1
        other = Alternative((("cpu", rng.choice((500, 1000, 2001))),))
        return PlacementSpec(
            pool=rng.choice(("", "", "", "", "", "", "audits")),
            scorers=rng.choice(((), (), (("fgd", 2), ("spread", 1)))),
            tolerations=rng.choice(((), (Toleration(),), (Toleration("gpu", ("only",)),))),
            labels=rng.choice(((), LABELS[:1], LABELS[:1], LABELS[2:3])),
            spread=(self._spread(rng),) if rng.choice(ONE_IN_FOUR) else (),
            affinity=(self._affinity(rng),) if rng.choice(ONE_IN_TWO) else (),
            alternatives=(other,) if rng.choice(ONE_IN_FOUR) else (),
            gang_min=rng.choice((0, 1, 2)) if gang else 0,
            gang_layout=rng.choice(LAYOUTS) if gang else 0,
            gang_key=rng.choice(KEYS) if gang else "",
        )

    def _spread(self, rng: RandomSource) -> Spread:
        return Spread(
            rng.choice(KEYS), rng.choice(LABELS), rng.choice((1, 1, 2)), rng.choice(ONE_IN_FOUR)
        )

    def _affinity(self, rng: RandomSource) -> Affinity:
        return Affinity(
            rng.choice(KEYS),
            rng.choice(LABELS),
            rng.choice(ONE_IN_TWO),
            rng.choice(ONE_IN_FOUR),
        )

    def _node(self, rng: RandomSource, node_id: str) -> commands.RegisterNode:
        command = super()._node(rng, node_id)
        attributes = dict(command.attributes)
        if rng.choice(ONE_IN_TWO):
            attributes["rack"] = rng.choice(("r1", "r2"))
        if rng.choice(ONE_IN_TWO):
            attributes["pool"] = "audits"
        taints = (("gpu", rng.choice(("only", "old"))),) if rng.choice(ONE_IN_EIGHT) else ()
        soft = (("old", ""),) if rng.choice(ONE_IN_EIGHT) else ()
        return replace(
            command,
            attributes=tuple(sorted(attributes.items())),
            taints=taints,
            soft_taints=soft,
        )


def run_walk(seed: int, steps: int = STEPS, replicas=None) -> TermsWalk:
    walk, rng = TermsWalk(replicas), SeededRandom(seed)
    walk.setup(rng)
    walk.batch.append(
        CommandEnvelope(commands.SetQueue(preemption=commands.LOWER_PRIORITY, min_run_ms=0))
    )
    for _ in range(steps):
        walk.step(rng)
    walk.flush()
    return walk


@pytest.mark.heavy
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", SEEDS)
def test_grants_satisfy_their_placement_rules(seed):
    run_walk(20_000 + seed, replicas=AllReplicas)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", range(campaign(short=1, long=3)))
def test_no_pending_request_fits(seed):
    """No plan, reservation or quota exists that could justify waiting."""
    walk, rng = TermsWalk(), SeededRandom(30_000 + seed)
    walk.setup(rng)
    walk.batch.append(CommandEnvelope(commands.SetQueue(backfill=commands.GREEDY, ageing_ms=0)))
    found = 0
    actions = [
        walk.allocate,
        walk.burst,
        walk.change_allocation,
        walk.change_allocation,
        walk.advance,
        walk.change_fleet,
    ]
    for _ in range(STEPS):
        rng.choice(actions)(rng)
        walk.flush()
        walk.flush()  # Finish any work that `settle` deferred.
        assert walk.oracle.pending_that_fit() == []
        found += len(walk.oracle.world.waiting)
    assert found > STEPS // 4


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_explain_predicts_whether_a_request_is_granted():
    walk, rng = TermsWalk(), SeededRandom(7)
    walk.setup(rng)
    for _ in range(STEPS):
        walk.step(rng)
        walk.flush()
        state = walk.harness.state
        before = encode_state(state)
        command = walk.allocate_command(rng, wait_ms=0)
        explanation = explain(state, command)
        queued = to_queued(state, command, commands.Origin())
        assert explanation.nodes >= explanation.feasible
        for request_id in list(walk.oracle.world.waiting)[:2]:
            waiting = explain_pending(state, request_id)
            assert waiting is not None
            assert waiting.verdict != FITS_NOW
        assert encode_state(state) == before
        walk.batch.append(CommandEnvelope(command))
        walk.flush()
        started = [
            a for a in walk.oracle.world.live.values() if a.grant.request_id == queued.request_id
        ]
        needed = command.count if explanation.members else 1  # A job array needs all its members.
        assert (len(started) >= needed) == (explanation.verdict == FITS_NOW), (command, explanation)
        assert not explanation.members or len(started) == explanation.starting


@pytest.mark.heavy
@pytest.mark.timeout(600)
def test_walks_reach_the_relevant_events():
    wanted, seed = {"Granted", "Preempting", "Promised", "Resized", "Withdrawn", "Aged"}, 20_000
    while wanted and seed < 20_020:
        wanted -= {type(event).__name__ for event in run_walk(seed, 100).harness.log}
        seed += 1
    assert not wanted

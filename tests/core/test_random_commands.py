"""The short form of `python -m tools.statemachine`, and proof that its checks can fail."""

from dataclasses import replace

import pytest

from raftalloc.core.evolve import invalidation
from raftalloc.core.model.commands import Tick
from raftalloc.core.model.rules import RULES
from raftalloc.core.state.quotas.commitments import Commitments
from raftalloc.core.state.root import RULES_VERSION
from tests.core.support.settle_loops import REQUEUED, budgeted_reservation
from tests.marks import campaign, heavy_after_first
from tools.statemachine.budget_workload import run_budget_seed
from tools.statemachine.replicas import COMMANDS_PER_SEED, Replicas, run_seed
from tools.statemachine.runner import try_seeds
from tools.statemachine.workload import GENERATORS


@pytest.mark.parametrize("seed", heavy_after_first(range(campaign(short=6, long=400))))
def test_random_commands_pass_every_check(seed):
    assert run_seed(seed) >= COMMANDS_PER_SEED


@pytest.mark.parametrize("seed", heavy_after_first(range(campaign(short=4, long=200))))
def test_no_budget_is_overspent(seed):
    run_budget_seed(seed)


@pytest.mark.heavy
def test_overspending_is_detected(monkeypatch):
    monkeypatch.setattr(Commitments, "in_period", lambda *_: 0)
    with pytest.raises(AssertionError, match="spent of"):
        list(map(run_budget_seed, range(10)))


@pytest.mark.heavy
def test_parallel_seeds_give_the_serial_results_in_order():
    results = try_seeds(range(2), jobs=2, with_trace=False)
    assert [result.commands for result in results] == [run_seed(0), run_seed(1)]


def test_command_without_a_generator_fails(monkeypatch):
    monkeypatch.delitem(GENERATORS, Tick)
    with pytest.raises(LookupError, match="Tick"):
        run_seed(0)


@pytest.mark.heavy
def test_missed_wakeup_is_detected(monkeypatch):
    monkeypatch.setattr(invalidation, "_wake_quota", lambda *_: None)
    with pytest.raises(AssertionError, match="diverged"):
        sum(map(run_seed, range(20)))


def test_grant_and_preempt_loop_is_detected(monkeypatch):
    monkeypatch.setitem(RULES, RULES_VERSION, replace(RULES[RULES_VERSION], draw_budgets=False))
    harness = budgeted_reservation(grace_ms=1000, replicas=None)
    harness.submit(REQUEUED)
    harness.advance(10_000)
    with pytest.raises(AssertionError, match="granted only to be preempted"):
        list(map(Replicas().apply, harness.entries))

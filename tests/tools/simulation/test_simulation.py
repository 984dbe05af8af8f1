"""The `simulate` command: clean runs, reproducibility and options."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.marks import campaign
from tools.simulation.aliases import FAULT_ALIASES, MUTANT_ALIASES
from tools.simulation.faults import kinds
from tools.simulation.mutants.registry import MUTANTS
from tools.simulation.oracles.violation import Violation
from tools.simulation.world import World

ROOT = Path(__file__).parents[3]
pytestmark = pytest.mark.timeout(400)


def simulate(
    *arguments: str, hash_seed: str = "random", allocator: str = "pymalloc"
) -> tuple[int, dict[str, Any], str]:
    """Run the command and return its exit code, JSON report and stderr."""
    done = subprocess.run(
        [sys.executable, "-m", "tools.simulation", "--start", "0", "--json", "-", *arguments],
        cwd=ROOT,
        env={**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONMALLOC": allocator},
        capture_output=True,
        text=True,
        timeout=360,
        check=False,
    )
    assert done.stdout, done.stderr
    return done.returncode, json.loads(done.stdout), done.stderr


@pytest.mark.heavy
def test_short_runs_exercise_every_client_without_violations():
    start, seeds = campaign(short=(13, 10), long=(0, 23))  # Both ranges include every client.
    seconds = campaign(short=6, long=12)
    code, report, output = simulate(f"--start={start}", f"--seeds={seeds}", f"--seconds={seconds}")
    assert report["violations"] == [], output
    assert code == 0
    assert report["seeds"] == seeds
    assert report["simulated_seconds"] > seconds * seeds
    assert report["counts"]["answered"] > 25 * seeds, "the faults blocked almost every request"
    assert report["counts"]["read"] > 25 * seeds
    assert report["counts"]["migrate"] > 2.5 * seeds
    assert report["counts"]["drain"] > 0.5 * seeds
    assert report["counts"]["admitted"] > 5 * seeds
    for name in ("throttled", "limiter-crashed", "draw-lost", "draw-delayed"):
        assert report["counts"][name] > 0
    assert report["counts"]["encrypted-disks"] > 0
    assert report["faults"]["edge"] > 0
    for name in ("triggered", "occurrences", "opened", "pool-grants", "node-ordered"):
        assert report["counts"][name] > 0
    assert sum(report["faults"].values()) > 2.5 * seeds


@pytest.mark.heavy
def test_stalls_end_only_abandoned_leases():
    seeds = campaign(short=2, long=30)  # Seed 0 has one replica, and seed 1 has three.
    code, report, output = simulate("--seeds", str(seeds), "--seconds", "25", "--faults", "stall")
    assert report["violations"] == [], output
    assert code == 0
    assert report["counts"]["lease-expired"] >= seeds
    assert report["counts"]["lease-renewed"] > 10 * seeds


@pytest.mark.slow
def test_time_limit_is_reported_and_fails_only_with_all_seeds():
    arguments = ("--seeds", "3", "--seconds", "1", "--minutes", "0.0001")
    code, report, output = simulate(*arguments)
    assert code == 0
    assert report["seeds"] < report["seeds_wanted"] == 3
    assert "time limit reached" in output
    assert simulate(*arguments, "--all-seeds")[0] == 1


@pytest.mark.heavy
def test_bit_flip_is_detected_and_does_not_spread():
    seeds = campaign(short=3, long=6)
    code, report, output = simulate(
        "--seeds", str(seeds), "--seconds", "6", "--faults", "bit-flip,latency,kill"
    )
    assert report["violations"] == [], output
    assert code == 0
    flips, detected = report["faults"]["bit-flip"], report["counts"]["noticed_entries"]
    assert flips >= seeds - 1
    assert 0 < detected / flips < 100, "mean entries until detection"


@pytest.mark.heavy
def test_run_does_not_depend_on_hash_seed_or_allocator():
    arguments = ("--start", "3", "--seeds", "2", "--seconds", "4", "--verbose")
    _, _, first = simulate(*arguments, hash_seed="1")
    _, _, second = simulate(*arguments, hash_seed="2", allocator="malloc")
    assert "trace=" in first
    assert first == second


@pytest.mark.heavy
def test_a_seed_does_not_depend_on_earlier_seeds():
    def trace(*arguments):
        _, _, output = simulate(*arguments, "--seconds", "8", "--verbose")
        return re.search(r"seed 2 ok trace=\w+", output).group()

    assert trace("--start", "2", "--seeds", "1") == trace("--start", "0", "--seeds", "3")


@pytest.mark.slow
def test_caught_mutant_prints_a_replay_command_and_released_names_work():
    code, report, output = simulate("--mutant", "no-gate", "--faults", "power,kill-all,aim")
    assert (code, report["mutant"], report["found_after_seeds"]) == (0, "send-before-sync", 1)
    (violation,) = report["violations"]
    assert violation["replay"] == (
        "./scripts/simulate --start 0 --seeds 1 "
        "--faults power-loss,kill-all,kill-on-message --mutant send-before-sync"
    )
    assert violation["replay"] in output


def test_violation_raised_in_a_callback_ends_the_run():
    def callback():
        raise Violation("paused-state", "planted")

    world = World(0, (), fault_seconds=1)
    world.loop.call_soon(callback)
    assert world.run().oracle == "paused-state"


def test_aliases_name_existing_faults_and_mutants():
    assert set(FAULT_ALIASES.values()) <= {*kinds.ALL, *kinds.OPT_IN}
    assert set(MUTANT_ALIASES.values()) <= set(MUTANTS)


def test_seeds_of_ci_plan_every_kind_of_fault():
    """CI relies on this when it runs only a few seeds."""
    plans = [World(seed, kinds.ALL, fault_seconds=0).plan for seed in range(17, 21)]
    assert {name for plan in plans for name in plan.names} == set(kinds.ALL)


@pytest.mark.slow
def test_replicas_that_are_killed_while_the_rules_rise_recover():
    seeds = campaign(short=1, long=30)
    code, report, output = simulate(f"--seeds={seeds}", "--seconds=10", "--faults=upgrade")
    assert (code, report["violations"]) == (0, []), output
    assert report["counts"]["killed-in-raise"] == seeds

"""The Python client keeps one holder under faults, and the oracle notices a client that does not."""

import asyncio
import subprocess
import sys

import pytest

from raftalloc.client.handles import keepalive
from raftalloc.client.handles.allocation import Allocation
from raftalloc.client.handles.keys.earlier_request import EarlierRequest
from raftalloc.client.handles.keys.observers import ReadObserver
from raftalloc.client.handles.tracking import AllocationTracker
from raftalloc.client.rpc.receipts import Receipt
from tools.simulation.real_clients import world
from tools.simulation.seed import simulating
from tools.support.releases import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.cpu_bound]

SEEDS_MAX = 100
wait_for_expiry = EarlierRequest.wait_for_expiry


async def do_nothing(*_):
    return None


async def always_true(*_):
    return True


async def wait_too_long(earlier):
    await wait_for_expiry(earlier)
    await asyncio.sleep(2.5)


PLANTED_BUGS = {
    "a retry does not wait for the expiry": (
        "overlap",
        EarlierRequest,
        "wait_for_expiry",
        do_nothing,
    ),
    "a duplicate adopts the grant": ("foreign-write", Receipt, "is_foreign", False),
    "a late lease raises no warning": (
        "unwarned",
        AllocationTracker,
        "_on_unconfirmed",
        lambda *_: None,
    ),
    "a loss is not reported": ("uninformed", Allocation, "_on_loss", lambda *_: None),
    "a timeout counts as a loss": ("false-loss", keepalive, "_is_transient", lambda _: False),
    "renewals are too rare": (
        "needless-expiry",
        keepalive,
        "renewal_interval",
        lambda ttl: 1.1 * ttl,
    ),
    "a dead caller counts as alive": ("retry", ReadObserver, "has_been_renewed", always_true),
    "a retry is slow": ("slow-retry", EarlierRequest, "wait_for_expiry", wait_too_long),
    "a block ends without a release": ("leak", Allocation, "_release_on_exit", do_nothing),
}
"""The oracle that must notice each bug, and the attribute that plants it."""


def violated_oracles(seed):
    with simulating():
        run = world.ClientWorld(seed)
        run.run()
    return set(run.violations.values())


def run_command(start, seeds):
    """Return the line of each seed. The command fixes the hash seed, so that runs repeat."""
    options = f"--real-clients --verbose --start {start} --seeds {seeds}".split()
    command = [sys.executable, "-m", "tools.simulation", *options]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    output = result.stdout + result.stderr
    assert result.returncode == 0, output
    return [line for line in output.splitlines() if "trace=" in line]


def test_sample_of_seeds_passes_and_a_seed_repeats_alone():
    lines = run_command(start=0, seeds=20)
    assert len(lines) == 20
    assert run_command(start=19, seeds=1) == lines[-1:]


@pytest.mark.parametrize("bug", PLANTED_BUGS)
def test_oracle_notices_a_planted_bug(bug, monkeypatch):
    oracle, *patch = PLANTED_BUGS[bug]
    monkeypatch.setattr(*patch)
    monkeypatch.setattr(world, "SETTLING_LEASES", 12)
    assert any(oracle in violated_oracles(seed) for seed in range(SEEDS_MAX))

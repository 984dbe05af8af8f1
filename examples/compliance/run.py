"""Run five compliance agents, each in its own process, on a temporary cluster set up by fleet.yaml.

This needs no server, GPU, API key or network access:

    python examples/compliance/run.py
"""

import itertools
import multiprocessing
import os
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

from raftalloc import Rejected, SyncResourceManager, TokenUsage


def policy_analyzer(manager, caller, _simulating):
    """Loop over an LLM until the workflow's budget stops it."""
    limiter = manager.rate_limiter("openai", **caller)
    usage = TokenUsage(input=40_000, output=5_000)
    with manager.acquire(cpu=2, memory="4Gi", wait="5m", **caller):
        for calls in itertools.count():
            try:
                with limiter.acquire(tokens=45_000, usage=usage) as permit:
                    permit.settle(usage=usage)  # A real agent calls its model here.
            except Rejected as error:
                yield f"stopped after {calls} LLM calls: {error.code}"
                return


def gap_assessment(manager, caller, _simulating):
    """Request more of two disk types than the quota allows together, then settle for less."""
    for size in (60, 40):
        resources = {
            "cpu": 2,
            "disk.ssd": size,
            "disk.nvme": size,
            "db_connections.elasticsearch": 2,
        }
        try:
            with manager.acquire(resources, wait="5m", **caller) as allocation:
                yield f"assessed with {2 * size} GB of disk on {allocation.node_id}"
                return
        except Rejected as error:
            yield f"cannot have {2 * size} GB of disk: {error.code}"


def risk_analyzer(manager, caller, simulating):
    """Fill the worker with background work, and step aside when it is preempted."""
    notice = threading.Event()
    request = {"cpu": 12, "gpu": 1, "priority": "low", "wait": "5m", **caller}
    with manager.acquire(**request, on_notice=lambda _: notice.set()):
        yield "simulating with 12 cores at LOW priority"
        simulating.set()
        if notice.wait(300):
            yield "preempted, saving a checkpoint"
    with manager.acquire(**request):
        yield "resumed from the checkpoint"


def compliance_auditor(manager, caller, simulating):
    """Check a violation, which cannot wait for the simulation."""
    simulating.wait(300)
    with manager.acquire(cpu=8, priority="critical", wait="5m", **caller) as allocation:
        yield f"ran a CRITICAL check on {allocation.node_id}"


def data_processor(manager, caller, _simulating):
    """Load a sample now, and the rest at night. With wait="1d", it would sleep until then."""
    storage = {"disk.hdd": "500Gi", "db_connections.postgresql": 5, "db_connections.redis": 10}
    with manager.acquire(storage, cpu=2, pool="batch", **caller) as allocation:
        yield f"loaded a sample on {allocation.node_id}"
    try:
        with manager.acquire(storage, cpu=6, reservation="nightly", **caller):
            yield "ran the full load in the nightly reservation"
    except Rejected:
        window = manager.get_reservation("nightly").occurrences[0]
        yield f"the full load has the nightly reservation from {window.start_time:%H:%M} UTC"


AGENTS = (policy_analyzer, gap_assessment, risk_analyzer, compliance_auditor, data_processor)


def run_agent(agent, config, token, simulating):
    caller = {"agent_id": f"{agent.__name__}_01", "workflow_id": f"{agent.__name__}_q1"}
    with SyncResourceManager(config_path=config, token=token) as manager:
        for line in agent(manager, caller, simulating):
            print(f"{agent.__name__:20}{line}\n", end="", flush=True)


def main(directory):
    def raftalloc(*arguments):
        command = [sys.executable, "-m", "raftalloc.cli.main", *arguments]
        private = os.environ | {"XDG_CONFIG_HOME": str(directory)}  # Keep the cluster private.
        result = subprocess.run(
            command, cwd=directory, env=private, capture_output=True, check=False
        )
        if result.returncode:
            raise RuntimeError(result.stderr.decode())

    fleet, config = (
        Path(__file__).resolve().with_name("fleet.yaml"),
        f"{directory}/local/group.toml",
    )
    try:
        raftalloc("up", "--config", fleet, "--replicas", "1", "--any-ports", "--detach")
        with SyncResourceManager(config_path=config) as admin:
            spawn = multiprocessing.get_context("spawn")
            shared = config, admin.issue_token("agents").secret, spawn.Event()
            processes = [spawn.Process(target=run_agent, args=(each, *shared)) for each in AGENTS]
            for process in processes:
                process.start()
            for process in processes:
                process.join()
            for team in admin.analyze_cost("team").groups:
                print(f"\n{team.group} spent {team.total:.2f} USD, {team.api:.2f} of it on tokens")
    finally:
        raftalloc("down")
    return any(process.exitcode for process in processes)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        sys.exit(main(temporary))

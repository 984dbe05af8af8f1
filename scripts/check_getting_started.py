"""Follow Getting Started with five agent processes: check_getting_started.py EXAMPLE_FILE.

Run it in an empty directory, with the installed package's `raftalloc` on PATH.
"""

import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

LIMITS = """
limits:
  global: {max_cpu_per_agent: 16, max_memory_per_agent: 64, max_concurrent_allocations: 100}
  agent_types:
    policy_analyzer: {cpu: 8, memory: 16, api_quota: 5000}
    gap_assessment: {cpu: 4, memory: 8, disk: 100}
    risk_analyzer: {cpu: 12, memory: 32, gpu: 1}
"""
POLICIES = """
policies:
  scheduling: {algorithm: "priority_with_fairshare", preemption_enabled: true, backfill_enabled: true}
  quotas: {enforcement: "strict", burst_allowance: 1.5, grace_period: 300}
  throttling: {enabled: true, cpu_threshold: 80, memory_threshold: 85, api_rate_limit: 1000}
"""
AGENT = """
import asyncio, sys
from resource_manager import Priority, ResourceManager, ResourceRequest

async def main():
    manager = ResourceManager(config_path="config/resource_manager.yaml")
    await manager.initialize()
    await manager.start_resource_tracking()
    request = ResourceRequest(
        agent_id=sys.argv[1],
        priority=Priority.HIGH,
        resources={"cpu": 4, "memory": 8, "disk": 50, "api_quota": 100},
        duration=3600,
        lease_ttl=30,
    )
    allocation = await manager.allocate_resources(request)
    print("granted" if allocation.success else allocation.refusal.code, flush=True)
    await asyncio.to_thread(sys.stdin.read)
    await allocation.release()

asyncio.run(main())
"""


def start(agent_id):
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    return subprocess.Popen([sys.executable, "-c", AGENT, agent_id], text=True, **pipes)


def find_advice():
    """Return the command that the second of two embedded agents is told to run."""
    with start("policy_analyzer_01") as first:
        assert first.stdout.readline() == "granted\n", first.stderr.read()
        error = start("policy_analyzer_02").communicate()[1]
        warnings = first.communicate()[1]
    assert not warnings, warnings
    return shlex.split(re.findall(r"`(raftalloc up [^`]*)`", error)[-1])


def check_limits_hold_together():
    names = [
        *(f"policy_analyzer_0{n}" for n in (1, 2, 3)),
        "gap_assessment_01",
        "gap_assessment_02",
    ]
    agents = [start(name) for name in names]
    outcomes = [agent.stdout.readline().strip() for agent in agents]
    errors = [agent.communicate()[1] for agent in agents]
    assert not any(errors), errors
    assert sorted(outcomes[:3]) == ["QUOTA_EXCEEDED", "granted", "granted"], outcomes
    assert sorted(outcomes[3:]) == ["QUOTA_EXCEEDED", "granted"], outcomes


def main(example):
    config = Path("config")
    config.mkdir()
    shutil.copy(example, config / "resource_manager.yaml")
    (config / "resource_limits.yaml").write_text(LIMITS)
    (config / "allocation_policies.yaml").write_text(POLICIES)
    subprocess.run([*find_advice(), "--any-ports"], check=True)
    try:
        check_limits_hold_together()
        command = ["raftalloc", "status", "--config", "config/resource_manager.yaml"]
        status = subprocess.run(command, check=True, capture_output=True, text=True)
        assert "without a binding" not in status.stderr, status.stderr
    finally:
        subprocess.run(["raftalloc", "down"], check=True)


if __name__ == "__main__":
    main(sys.argv[1])

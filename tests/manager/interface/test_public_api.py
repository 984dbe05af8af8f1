"""The public Python API and its documented examples, embedded and on a cluster."""

import asyncio
import subprocess
import sys
from collections import Counter
from datetime import timedelta

import pytest

from raftalloc import (
    InvalidRequest,
    Priority,
    ResourceManager,
    ResourceRequest,
    Unavailable,
)
from tests.doc_examples import ROOT, code_blocks, read
from tests.manager.fleet import START, register_fleet

GUIDE = ROOT / "docs/guides/python.md"
PROGRAMS = sorted((ROOT / "examples/python").glob("*.py"))
EXAMPLES = [*code_blocks(GUIDE, "python"), *map(read, PROGRAMS)]


def test_allocate_many_returns_each_outcome_and_leaks_nothing_on_invalid_input(run, make):
    async def scenario():
        async with make() as manager:
            await register_fleet(manager)
            one = ResourceRequest(agent_id="a_1", resources={"cpu": 1})
            first, second, rejected = await manager.allocate_many(
                [one, one, ResourceRequest(agent_id="a_1", resources={"cpu": 100_000})]
            )
            assert first.success
            assert second.success
            assert not rejected.success
            assert first.id != second.id
            with pytest.raises(InvalidRequest):
                await manager.allocate_many([one, ResourceRequest(agent_id="", resources={})])
            assert len(await manager.allocations_of("a_1", keep_alive=False)) == 2

    run(scenario())


def test_allocate_quota_reserve_and_monitor_walkthrough(run, make):
    async def scenario():
        manager = make()
        await manager.initialize()
        await register_fleet(manager)
        await manager.start_resource_tracking()

        allocation = await manager.allocate_resources(
            ResourceRequest(
                agent_id="policy_analyzer_01",
                workflow_id="compliance_audit_2024",
                priority=Priority.HIGH,
                resources={"cpu": 4, "memory": 8, "disk": 50, "api_quota": 1000},
                duration=3600,
            )
        )
        assert allocation.success, allocation.reason
        assert allocation.allocated_resources == {
            "cpu": 4,
            "memory": 8,
            "disk": 50,
            "api_quota": 1000,
        }
        assert allocation.node_id in ("gpu-1", *await nodes(manager))
        assert allocation.reason == ""

        await manager.set_quota(
            agent_type="policy_analyzer", resources={"cpu": 16, "memory": 32, "api_quota": 10000}
        )
        usage = await manager.get_quota_usage("policy_analyzer")
        assert (usage.cpu.used, usage.cpu.limit) == (4, 16)
        assert (usage.api_quota.used, usage.api_quota.limit) == (1000, 10000)
        assert usage.gpu.limit is None

        reservation = await manager.reserve_resources(
            workflow_id="critical_compliance_check",
            start_time=START.isoformat(),
            duration=7200,
            resources={"cpu": 8, "memory": 16, "gpu": 1},
            priority=Priority.CRITICAL,
        )
        assert reservation.id > 0
        assert reservation.end_time == START + timedelta(hours=2)

        metrics = await manager.get_utilization_metrics()
        assert 0 < metrics.cpu.utilization < 1
        assert 0 < metrics.memory.available < metrics.memory.capacity
        assert metrics.active_allocations >= 1
        assert metrics["api_quota"].used == 1000

        assert (
            await manager.get_allocation_history(time_range="24h", agent_id="gap_assessment_agent")
            == []
        )
        (past,) = await manager.get_allocation_history(
            time_range="24h", agent_id="policy_analyzer_01"
        )
        assert (past.allocation_id, past.ended_at) == (allocation.id, None)

        await reservation.cancel()
        await allocation.release()
        await manager.close()

    run(scenario(), timeout=60)


async def nodes(manager: ResourceManager) -> list[str]:
    return [node.node_id async for node in manager.client.fleet.list_all_nodes()]


def test_small_machine_rejects_large_requests_with_numbers(run, embedded):
    async def scenario():
        manager = embedded()
        await manager.initialize()
        local_node = await manager.start_resource_tracking()

        allocation = await manager.allocate_resources(
            ResourceRequest(
                agent_id="policy_analyzer_01",
                workflow_id="compliance_audit_2024",
                priority=Priority.HIGH,
                resources={"cpu": 4, "memory": 8, "disk": 50, "api_quota": 1000},
                duration=3600,
            )
        )
        assert allocation.success is False
        assert (allocation.allocated_resources, allocation.node_id, allocation.id) == ({}, "", 0)
        assert allocation.refusal is not None
        assert allocation.refusal.code in ("UNKNOWN_KIND", "UNSATISFIABLE")
        assert allocation.refusal.remedy in allocation.reason

        oversized = await manager.allocate_resources(
            ResourceRequest(agent_id="a", resources={"cpu": 1_000_000})
        )
        assert not oversized.success
        assert "cpu capacity: 1000000 cores requested" in oversized.reason
        assert oversized.refusal is not None
        numbers = oversized.refusal.numbers
        assert numbers["asked.cpu"] == 1_000_000_000
        (node,) = (await manager.client.fleet.list_nodes()).nodes
        assert (node.node_id, node.capacity["cpu"]) == (local_node, numbers["largest.cpu"])

        reservation = await manager.reserve_resources(
            workflow_id="critical_compliance_check",
            start_time=START.isoformat(),
            duration=7200,
            resources={"cpu": 8, "memory": 16, "gpu": 1},
            priority=Priority.CRITICAL,
        )
        assert (reservation.success, reservation.id, reservation.end_time) == (False, 0, None)
        assert reservation.reason

        metrics = await manager.get_utilization_metrics()
        assert (metrics.cpu.used, metrics.cpu.utilization, metrics.gpu.capacity) == (0, 0.0, 0)
        assert metrics.memory.available > 0
        await manager.close()

    run(scenario())


def test_malformed_request_is_rejected_before_it_is_sent(run, embedded):
    async def scenario():
        async with embedded() as manager:
            index = (await manager.get_utilization_metrics()).index
            with pytest.raises(InvalidRequest, match=r"resources\.cpu: nan is not finite"):
                await manager.allocate_resources(
                    ResourceRequest(agent_id="a", resources={"cpu": float("nan")})
                )
            with pytest.raises(InvalidRequest, match=r"resources\.cpus"):
                await manager.set_quota("a", {"cpus": 1})
            with pytest.raises(
                InvalidRequest, match=r"devices: must be a list, not str; use \['A100'\]"
            ):
                await manager.register_node("n", {"cpu": 1}, devices="A100")
            with pytest.raises(InvalidRequest, match="not a valid time"):
                await manager.reserve_resources("w", "01/02/2030", 60, {"cpu": 1})
            with pytest.raises(InvalidRequest, match="time_range"):
                await manager.get_allocation_history("a while", agent_id="a")
            with pytest.raises(InvalidRequest, match="agent_id"):
                await manager.get_allocation_history("1h", agent_id="a\n")
            assert (await manager.get_utilization_metrics()).index == index

    run(scenario())


def test_conflicting_connection_options_are_rejected():
    with pytest.raises(InvalidRequest, match="conflicting connection options"):
        ResourceManager("cluster.toml", endpoints=["127.0.0.1:7001"])


def test_endpoints_must_be_a_list(run):
    with pytest.raises(InvalidRequest, match="endpoints: must be a list, not str"):
        run(ResourceManager(endpoints="127.0.0.1:7001").initialize())


@pytest.mark.slow
def test_initialize_fails_when_no_replica_responds(run, free_ports):
    async def scenario():
        endpoints = [f"127.0.0.1:{port}" for port in free_ports(3)]
        manager = ResourceManager(endpoints=endpoints, timeout=0.5)
        with pytest.raises(Unavailable, match="gave up after"):
            await manager.initialize()

    run(scenario())


@pytest.mark.cluster
def test_endpoints_come_from_the_configuration_file(run, cluster):
    async def scenario():
        async with ResourceManager(config_path=cluster.config.path) as manager:
            assert list(manager.client.endpoints) == cluster.endpoints

    run(scenario())


@pytest.mark.parametrize("number", range(9))
@pytest.mark.slow
def test_python_guide_examples_run(number, tmp_path, monkeypatch, capsys):
    examples = [each for each in EXAMPLES if "notebook" not in each]  # See test_dropped_handles.py.
    examples = [each for each in examples if "ProcessPoolExecutor" not in each]  # It needs a file.
    assert len(examples) == 9
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("RAFTALLOC_ENDPOINTS", raising=False)
    exec(examples[number], {"__name__": "__main__"})
    assert capsys.readouterr().out


@pytest.mark.slow
def test_python_guide_gives_each_pool_its_own_card_under_forkserver(tmp_path):
    (example,) = (each for each in EXAMPLES if "ProcessPoolExecutor" in each)
    check = 'import multiprocessing\nassert multiprocessing.get_start_method() == "forkserver"\n'
    (tmp_path / "sweep.py").write_text(check + example)
    output = subprocess.check_output([sys.executable, "sweep.py"], cwd=tmp_path, text=True)
    assert output.splitlines() == ["trial 0 uses card 0", "trial 1 uses card 1"]


@pytest.mark.slow
def test_python_guide_runs_the_jobs_of_one_site_in_turn(tmp_path, monkeypatch, capsys):
    (example,) = (each for each in EXAMPLES if "def crawl" in each)
    monkeypatch.chdir(tmp_path)
    exec(example, {"__name__": "__main__"})
    lines = [line for line in capsys.readouterr().out.splitlines() if "example.com" in line]
    assert lines == ["start example.com", "end example.com"] * 2


@pytest.mark.slow
def test_python_guide_gives_each_customer_its_plan(tmp_path, monkeypatch, capsys):
    (example,) = (each for each in EXAMPLES if "each_agent" in each)
    monkeypatch.chdir(tmp_path)
    program = {"__name__": "recipe"}
    exec(example, program)
    running, peaks, times = Counter(), Counter(), {}

    async def call_crm(customer):
        times.setdefault(customer, []).append(asyncio.get_running_loop().time())
        running[customer] += 1
        peaks[customer] = max(peaks[customer], running[customer])
        await asyncio.sleep(0.05)
        running[customer] -= 1

    program["call_crm"] = call_crm
    asyncio.run(program["main"]())
    assert capsys.readouterr().out.count("synced") == 9
    assert peaks["acme"] == peaks["bolt"] == 2
    assert 2 < peaks["zeta"] <= 8
    # Ten of a customer's 18 calls are its burst, and the others follow at ten a second.
    assert times["acme"][-1] - times["acme"][0] > 0.7

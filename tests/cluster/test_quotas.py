"""Delegated budgets and configured limits across failovers and restarts."""

import asyncio
import json
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from raftalloc.api.v1 import allocator_pb2, quotas_pb2, types_pb2
from raftalloc.cli.commands.demo import collect
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.cli.output import Exit
from raftalloc.client.client import Client
from raftalloc.client.model.budgets import new_token
from raftalloc.errors import OutcomeUnknown, Unavailable
from tests.cluster.support import register_node_and_quota

if TYPE_CHECKING:
    from tests.conftest import Run

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(240)]

HOUR_S = 3_600
CHILDREN = 8
DELEGATED_HOURS = 20
"""Each request commits one core-hour."""


async def spend(client: Client, token: str, number: int, grants: dict[int, int]) -> None:
    """Allocate with the token until its budget is exhausted, retrying through outages."""
    for turn in range(10_000):
        request = allocator_pb2.AllocateRequest(
            agent_id=f"child_{number}",
            agent_type="boss",
            workflow_id=f"{number}-{turn}",
            resources={"cpu": 1_000},
            duration_ms=HOUR_S * 1_000,
            terms=types_pb2.Terms(budget_token=token),
        )
        try:
            response = await client.allocator.allocate(request)
        except Unavailable, OutcomeUnknown:
            continue
        if response.WhichOneof("outcome") != "granted":
            assert response.rejected.code == "BUDGET_EXCEEDED"
            return
        grants[response.granted.allocations[0].id] = number
        await asyncio.sleep(0.2)


@pytest.mark.heavy
def test_delegated_budget_is_spent_exactly_across_failovers(tmp_path, run: Run):
    async def scenario() -> None:
        async with LocalCluster.create(tmp_path, any_ports=True) as cluster:
            cluster.start()
            leader = await cluster.wait_leader()
            async with Client(cluster.endpoints, tls=cluster.tls, timeout=60.0) as client:
                boss = quotas_pb2.QuotaNode(name="boss")
                boss.allowance.budgets.add(
                    kind="cpu",
                    amount_unit_s=100 * 1_000 * HOUR_S,
                    period=quotas_pb2.Budget.PERIOD_MONTH,
                )
                await register_node_and_quota(client, boss)
                token, grants = new_token(), dict[int, int]()
                delegate = quotas_pb2.DelegateBudgetRequest(
                    agent_id="boss",
                    token=token,
                    amounts_unit_s={"cpu": DELEGATED_HOURS * 1_000 * HOUR_S},
                )
                await client.quotas.delegate_budget(delegate)
                children = [
                    asyncio.create_task(spend(client, token, number, grants))
                    for number in range(CHILDREN)
                ]
                await cluster.kill(leader)
                other = await cluster.wait_leader(other_than=leader)
                cluster.start(leader)
                await cluster.wait_responsive(leader)
                await cluster.kill(other)
                await asyncio.gather(*children)
                cluster.start(other)
                request = quotas_pb2.GetQuotaUsageRequest(agent_type="boss")
                usage = (await client.quotas.get_quota_usage(request)).quota
            (delegation,) = usage.delegations
            assert (delegation.allocations_count, delegation.kinds[0].left_unit_s) == (
                DELEGATED_HOURS,
                0,
            )
            assert usage.allocations_count == DELEGATED_HOURS
            assert len(grants) <= DELEGATED_HOURS
            found = await collect.fetch_digests(cluster)
            assert (found.equal, found.invariant_status) == (True, "ok")

    run(scenario(), timeout=200)


LIMITS = """
[limits.global]
max_cpu_per_agent = 16
unknown_agent_types = "refuse"

[limits.teams.compliance]
max_cpu = 64

[limits.agent_types.policy_analyzer]
parent = "compliance"
max_cpu_per_agent = 8
"""


def rewrite(file: Path, old: str, new: str) -> None:
    """Replace `old` with `new`, or append `new` if `old` is empty."""
    text = file.read_text()
    file.write_text(text.replace(old, new) if old else text + new)


def test_configured_limits_apply_at_bootstrap_and_later_only_through_apply(tmp_path, run: Run):
    """`quota apply` also rejects a diff that another administrator has made stale."""

    async def cli(*arguments: str, response: str | None = None) -> tuple[Exit, str]:
        """Return a command's exit code and output. Before answering a prompt, change the quota."""
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "raftalloc.cli.main", *arguments),
            cwd=tmp_path,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        output = b""
        if response is not None:
            assert process.stdout is not None
            while b"Apply these changes?" not in output:
                chunk = await process.stdout.read(1000)
                assert chunk, f"exited without a prompt: {output!r}"
                output += chunk
            assert (await cli("quota", "set", "compliance", "cpu=48"))[0] == Exit.OK
        rest, _ = await process.communicate(response.encode() if response else None)
        assert process.returncode is not None
        return Exit(process.returncode), (output + rest).decode()

    async def limit() -> int:
        code, output = await cli("quota", "show", "compliance", "--json")
        assert code == Exit.OK, output
        return int(json.loads(output)["quota"]["kinds"][0]["limit"]) // 1000

    async def scenario() -> None:
        async with LocalCluster.create(tmp_path / "local", replicas=1, any_ports=True) as cluster:
            file = Path(cluster.config.path)
            rewrite(file, "", LIMITS)
            cluster.start()
            await cluster.wait_leader()
            assert (await cli("node", "register", "m1", "cpu=100", "--static"))[0] == Exit.OK
            for agent, cpu, rejection in (
                ("unknown_1", 1, "UNKNOWN_QUOTA"),
                ("policy_analyzer_1", 9, "QUOTA_EXCEEDED"),
            ):
                done = await cli("submit", f"cpu={cpu}", "--agent", agent, "--json")
                assert done[0] == Exit.FAILURE
                assert rejection in done[1]
            assert (await cli("submit", "cpu=8", "--agent", "policy_analyzer_1"))[0] == Exit.OK

            await cluster.stop()
            rewrite(file, "max_cpu = 64", "max_cpu = 32")
            cluster.start()
            await cluster.wait_leader()
            assert await limit() == 64, "the file applies only at bootstrap"
            code, output = await cli("quota", "diff", str(file))
            assert code == Exit.OK
            assert ["compliance", "limit", "cpu", "64", "32"] in map(str.split, output.splitlines())

            code, output = await cli("quota", "apply", str(file), response="y\n")
            assert code == Exit.FAILURE
            assert "version conflict on quota compliance" in output
            assert await limit() == 48
            assert (await cli("quota", "apply", str(file), "--yes"))[0] == Exit.OK
            assert await limit() == 32

    run(scenario(), timeout=200)

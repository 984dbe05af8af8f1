"""Three real processes: graces and budgets do not mind who leads, nor that nobody does for a while."""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from raftalloc.api.v1 import allocator_pb2, events_pb2, fleet_pb2, queue_pb2, quotas_pb2, types_pb2
from raftalloc.cli.commands.demo import collect
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.cli.output import Exit
from raftalloc.client.client import Client
from raftalloc.client.model.budgets import new_token
from raftalloc.errors import OutcomeUnknown, Unavailable

if TYPE_CHECKING:
    from collections.abc import AsyncGenerator

    from tests.conftest import Run

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(240)]

GRACE_MS = 20_000
HOUR_S = 3_600
CHILDREN = 8
PART = 20
"""Core-hours that are handed on; each request wants one."""


async def prepare(client: Client, node: quotas_pb2.QuotaNode) -> None:
    """A node with room for all, and a quota."""
    await client.fleet.register_node(
        fleet_pb2.RegisterNodeRequest(node_id="m1", capacity={"cpu": 100_000}, static=True)
    )
    await client.quotas.apply_quotas(quotas_pb2.ApplyQuotasRequest(nodes=[node]))


async def read(client: Client, *types: str) -> AsyncGenerator[events_pb2.Event]:
    """Events of these types, from the first on, as they happen."""
    wanted = events_pb2.EventFilter(types=types)
    request = events_pb2.WatchRequest(from_index=1, filter=wanted)
    async with contextlib.aclosing(client.events.watch(request)) as stream:
        async for told in stream:
            for event in told.events:
                yield event


def test_a_grace_ends_when_it_was_to_end_whoever_leads_by_then(tmp_path, run: Run):
    async def story() -> None:
        async with LocalCluster.create(tmp_path, any_ports=True) as group:
            group.start()
            leader = await group.wait_leader()
            async with Client(group.endpoints, tls=group.tls, timeout=60.0) as client:
                team = quotas_pb2.QuotaNode(name="team", limits={"cpu": 8_000})
                await prepare(client, team)
                served = queue_pb2.SetQueueRequest(
                    reclaim=queue_pb2.QueueSettings.RECLAIM_OWN, min_run_ms=0, grace_ms=1_000
                )
                await client.queue.set_queue(served)
                for number in range(2):
                    held = allocator_pb2.AllocateRequest(
                        agent_id=f"team_{number}", resources={"cpu": 4_000}
                    )
                    await client.allocator.allocate(held)
                team.limits["cpu"] = 4_000
                team.allowance.grace_ms = GRACE_MS
                await client.quotas.apply_quotas(quotas_pb2.ApplyQuotasRequest(nodes=[team]))
                asked = quotas_pb2.GetQuotaUsageRequest(agent_type="team")
                deadline_ms = (await client.quotas.get_quota_usage(asked)).quota.overrun_ms

                await group.kill(leader)
                await group.wait_leader(other_than=leader)
                await group.stop()
                group.start()
                await group.wait_leader()

                seen = []
                wanted = read(client, "QuotaOverrun", "Preempting", "Ended")
                async with contextlib.aclosing(wanted) as happening:
                    async for event in happening:
                        seen.append(event)
                        if event.type == "Ended":
                            break
            assert [event.type for event in seen[:2]] == ["QuotaOverrun", "Preempting"], (
                "neither a new leader nor a restart has set it anew"
            )
            assert seen[0].at_ms + GRACE_MS == deadline_ms
            assert seen[1].at_ms >= deadline_ms
            assert (seen[1].agent_id, seen[-1].agent_id) == ("team_1", "team_1"), "the youngest"

    run(story(), timeout=200)


async def spend(client: Client, token: str, number: int, told: dict[int, int]) -> None:
    """Ask under a token until it refuses, however often nobody answers."""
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
            answer = await client.allocator.allocate(request)
        except (Unavailable, OutcomeUnknown):
            continue
        if answer.WhichOneof("outcome") != "granted":
            assert answer.rejected.code == "BUDGET_EXCEEDED"
            return
        told[answer.granted.allocations[0].id] = number
        await asyncio.sleep(0.2)


def test_children_spend_what_was_handed_on_to_the_last_hour_and_no_more_while_leaders_die(
    tmp_path, run: Run
):
    async def story() -> None:
        async with LocalCluster.create(tmp_path, any_ports=True) as group:
            group.start()
            leader = await group.wait_leader()
            async with Client(group.endpoints, tls=group.tls, timeout=60.0) as client:
                boss = quotas_pb2.QuotaNode(name="boss")
                boss.allowance.budgets.add(
                    kind="cpu",
                    amount_unit_s=100 * 1_000 * HOUR_S,
                    period=quotas_pb2.Budget.PERIOD_MONTH,
                )
                await prepare(client, boss)
                token, told = new_token(), dict[int, int]()
                part = quotas_pb2.DelegateBudgetRequest(
                    agent_id="boss", token=token, amounts_unit_s={"cpu": PART * 1_000 * HOUR_S}
                )
                await client.quotas.delegate_budget(part)
                children = [
                    asyncio.create_task(spend(client, token, number, told))
                    for number in range(CHILDREN)
                ]
                await group.kill(leader)
                other = await group.wait_leader(other_than=leader)
                group.start(leader)
                await group.wait_responsive(leader)
                await group.kill(other)
                await asyncio.gather(*children)
                group.start(other)
                asked = quotas_pb2.GetQuotaUsageRequest(agent_type="boss")
                usage = (await client.quotas.get_quota_usage(asked)).quota
            (one,) = usage.delegations
            assert (one.allocations_count, one.kinds[0].left_unit_s) == (PART, 0)
            assert usage.allocations_count == PART
            assert len(told) <= PART
            found = await collect.fetch_digests(group)
            assert (found.equal, found.invariant_status) == (True, "ok")

    run(story(), timeout=200)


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
    """Say something else in place of a text, or at the end."""
    text = file.read_text()
    file.write_text(text.replace(old, new) if old else text + new)


def test_limits_of_the_file_are_taken_once_and_then_changed_by_who_saw_the_difference(
    tmp_path, run: Run
):
    """Two administrators at once, as well: who was shown what another has changed since is refused."""

    async def asks(*words: str, answer: str | None = None) -> tuple[Exit, str]:
        """The exit code of a command, and all it said; answer: to its question, once something else has happened."""
        told = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "raftalloc.cli.main", *words),
            cwd=tmp_path,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        said = b""
        if answer is not None:
            assert told.stdout is not None
            while b"Apply these changes?" not in said:
                chunk = await told.stdout.read(1000)
                assert chunk, f"exited without a prompt: {said!r}"
                said += chunk
            assert (await asks("quota", "set", "compliance", "cpu=48"))[0] == Exit.OK
        rest, _ = await told.communicate(answer.encode() if answer else None)
        assert told.returncode is not None
        return Exit(told.returncode), (said + rest).decode()

    async def limit() -> int:
        code, said = await asks("quota", "show", "compliance", "--json")
        assert code == Exit.OK, said
        return int(json.loads(said)["quota"]["kinds"][0]["limit"]) // 1000

    async def story() -> None:
        async with LocalCluster.create(tmp_path / "local", replicas=1, any_ports=True) as group:
            file = Path(group.config.path)
            rewrite(file, "", LIMITS)
            group.start()
            await group.wait_leader()
            assert (await asks("node", "register", "m1", "cpu=100", "--static"))[0] == Exit.OK
            for agent, cpu, why in (
                ("stranger_1", 1, "UNKNOWN_QUOTA"),
                ("policy_analyzer_1", 9, "QUOTA_EXCEEDED"),
            ):
                done = await asks("submit", f"cpu={cpu}", "--agent", agent, "--json")
                assert done[0] == Exit.FAILURE
                assert why in done[1]
            assert (await asks("submit", "cpu=8", "--agent", "policy_analyzer_1"))[0] == Exit.OK

            await group.stop()
            rewrite(file, "max_cpu = 64", "max_cpu = 32")
            group.start()
            await group.wait_leader()
            assert await limit() == 64, "after its first start the group knows by itself"
            code, said = await asks("quota", "diff", str(file))
            assert code == Exit.OK
            assert ["compliance", "limit", "cpu", "64", "32"] in map(str.split, said.splitlines())

            code, said = await asks("quota", "apply", str(file), answer="y\n")
            assert code == Exit.FAILURE
            assert "version conflict on quota compliance" in said
            assert await limit() == 48
            assert (await asks("quota", "apply", str(file), "--yes"))[0] == Exit.OK
            assert await limit() == 32

    run(story(), timeout=200)

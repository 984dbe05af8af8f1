"""Three real processes: a rule that adjusts a quota fires once and ends in time, whoever leads, though nobody does."""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING

import pytest

from raftalloc.api.v1 import allocator_pb2, quotas_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.client import Client
from raftalloc.client.model.adjustments import parse_adjustment
from tests.cluster.test_quotas import prepare, read

if TYPE_CHECKING:
    from tests.conftest import Run

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(240)]

WAITS_MS, LASTS_MS = 10_000, 20_000
RULE = f"waits>{WAITS_MS}ms: limit+100%, for={LASTS_MS}ms, cooldown=1h"


def test_neither_a_new_leader_nor_a_restart_moves_or_repeats_it(tmp_path, run: Run):
    async def story() -> None:
        async with LocalCluster.create(tmp_path, any_ports=True) as group:
            group.start()
            leader = await group.wait_leader()
            async with Client(group.endpoints, tls=group.tls, timeout=60.0) as client:
                team = quotas_pb2.QuotaNode(name="team", limits={"cpu": 4_000})
                team.allowance.adjustments.append(parse_adjustment("busy", RULE, field="rule"))
                await prepare(client, team)
                for number in range(3):
                    asked = allocator_pb2.AllocateRequest(
                        agent_id=f"team_{number}", resources={"cpu": 4_000}, wait_ms=600_000
                    )
                    await client.allocator.allocate(asked)

                await group.kill(leader)  # before it is due
                await group.wait_leader(other_than=leader)
                seen = []
                wanted = read(client, "Queued", "QuotaAdjusted", "Granted")
                async with contextlib.aclosing(wanted) as happening:
                    async for event in happening:
                        seen.append(event)
                        if len(seen) == 5:
                            break
                await group.stop()  # while it is in force
                group.start()
                await group.wait_leader()
                async with contextlib.aclosing(read(client, "AdjustmentEnded")) as happening:
                    ended = await anext(happening)
                usage = quotas_pb2.GetQuotaUsageRequest(agent_type="team")
                (rule,) = (await client.quotas.get_quota_usage(usage)).quota.adjusted
            types = ["Granted", "Queued", "Queued", "QuotaAdjusted", "Granted"]
            assert [event.type for event in seen] == types
            fired = seen[3]
            assert 0 <= fired.at_ms - seen[1].at_ms - WAITS_MS < 5_000, "as soon as somebody leads"
            assert 0 <= ended.at_ms - fired.at_ms - LASTS_MS < 5_000
            assert (rule.fired_ms, rule.steps, rule.due_ms) == (
                fired.at_ms,
                0,
                fired.at_ms + 3_600_000,
            )

    run(story(), timeout=200)

"""Quota adjustments and grace periods keep their deadlines across a failover and a full restart."""

from contextlib import aclosing

import pytest

from raftalloc.api.v1 import allocator_pb2, queue_pb2, quotas_pb2
from raftalloc.cli.local_cluster import LocalCluster
from raftalloc.client.client import Client
from raftalloc.client.model.adjustments import parse_adjustment
from tests.cluster.support import register_node_and_quota, watch_events

pytestmark = [pytest.mark.cluster, pytest.mark.heavy, pytest.mark.timeout(240)]

TRIGGER_MS, DURATION_MS, GRACE_MS = 6_000, 20_000, 24_000
RULE = f"waits>{TRIGGER_MS}ms: limit+100%, for={DURATION_MS}ms, cooldown=1h"


async def submit(client, quota, count):
    for number in range(count):
        request = allocator_pb2.AllocateRequest(
            agent_id=f"{quota}_{number}", resources={"cpu": 4_000}, wait_ms=600_000
        )
        await client.allocator.allocate(request)


async def quota_usage(client, name):
    request = quotas_pb2.GetQuotaUsageRequest(agent_type=name)
    return (await client.quotas.get_quota_usage(request)).quota


async def first_events(client, count, *types):
    async with aclosing(watch_events(client, *types)) as events:
        return [await anext(events) for _ in range(count)]


async def start_grace_period(client):
    """Lower a quota below its usage, and return the deadline for complying."""
    quota = quotas_pb2.QuotaNode(name="lowered", limits={"cpu": 8_000})
    await register_node_and_quota(client, quota)
    await client.queue.set_queue(
        queue_pb2.SetQueueRequest(
            reclaim=queue_pb2.QueueSettings.RECLAIM_OWN, min_run_ms=0, grace_ms=1_000
        )
    )
    await submit(client, "lowered", 2)
    quota.limits["cpu"] = 4_000
    quota.allowance.grace_ms = GRACE_MS
    await client.quotas.apply_quotas(quotas_pb2.ApplyQuotasRequest(nodes=[quota]))
    return (await quota_usage(client, "lowered")).overrun_ms


async def check_grace_period(client, deadline_ms):
    overrun, preempting = await first_events(client, 2, "QuotaOverrun", "Preempting")
    (ended,) = await first_events(client, 1, "Ended")
    assert (overrun.type, preempting.type) == ("QuotaOverrun", "Preempting")
    assert overrun.at_ms + GRACE_MS == deadline_ms <= preempting.at_ms
    assert preempting.agent_id == ended.agent_id == "lowered_1", "the newest grant is the victim"


async def start_adjustment_timer(client):
    quota = quotas_pb2.QuotaNode(name="busy", limits={"cpu": 4_000})
    quota.allowance.adjustments.append(parse_adjustment("double", RULE, field="rule"))
    await client.quotas.apply_quotas(quotas_pb2.ApplyQuotasRequest(nodes=[quota]))
    await submit(client, "busy", 3)


async def check_adjustment(client):
    events = await first_events(client, 8, "Granted", "Queued", "QuotaAdjusted", "AdjustmentEnded")
    expected = ["Queued", "Queued", "QuotaAdjusted", "Granted", "AdjustmentEnded"]
    assert [event.type for event in events] == ["Granted"] * 3 + expected
    queued, _, fired, _, ended = events[3:]
    assert 0 <= fired.at_ms - queued.at_ms - TRIGGER_MS < 5_000
    assert 0 <= ended.at_ms - fired.at_ms - DURATION_MS < 5_000
    (rule,) = (await quota_usage(client, "busy")).adjusted
    assert (rule.fired_ms, rule.steps, rule.due_ms) == (fired.at_ms, 0, fired.at_ms + 3_600_000)


def test_quota_timers_survive_failover_and_restart(tmp_path, run):
    async def scenario():
        async with LocalCluster.create(tmp_path, any_ports=True) as cluster:
            cluster.start()
            await cluster.wait_responsive()
            leader = await cluster.wait_leader()
            async with Client(cluster.endpoints, tls=cluster.tls, timeout=60.0) as client:
                deadline_ms = await start_grace_period(client)
                await start_adjustment_timer(client)
                await cluster.kill(leader)  # Before the adjustment fires.
                await cluster.wait_leader(other_than=leader)
                await first_events(client, 1, "QuotaAdjusted")
                await cluster.stop()  # While it is in force.
                cluster.start()
                await cluster.wait_leader()
                await check_grace_period(client, deadline_ms)
                await check_adjustment(client)

    run(scenario(), timeout=200)

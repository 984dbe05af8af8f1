"""The requests and output of `raftalloc queue`."""

import json
import time

import pytest

from raftalloc.api.v1 import (
    queue_pb2,
    types_pb2,
)
from raftalloc.cli.output import Exit


@pytest.fixture(autouse=True)
def no_shortages(fake_cluster):
    fake_cluster.respond("GetQueue", queue_pb2.GetQueueResponse())


def test_empty_queue_is_reported(fake_cluster, raftalloc):
    fake_cluster.respond("ListQueue", queue_pb2.ListQueueResponse(index=7))
    result = raftalloc("queue", "list")
    assert result.exit_code == Exit.OK
    assert result.stdout.strip() == "no pending requests in the queue (index 7)"
    assert "after position 50" in raftalloc("queue", "list", "--after", "50").stdout
    assert json.loads(raftalloc("queue", "list", "--json").stdout)["index"] in (7, "7")


def test_queue_is_set_shown_and_listed(fake_cluster, raftalloc):
    settings = queue_pb2.QueueSettings(
        order=queue_pb2.QueueSettings.ORDER_FIFO,
        backfill=queue_pb2.QueueSettings.BACKFILL_EASY,
        preemption=queue_pb2.QueueSettings.PREEMPTION_LOWER_PRIORITY,
        grace_ms=30_000,
    )
    fake_cluster.respond("SetQueue", queue_pb2.SetQueueResponse(settings=settings))
    result = raftalloc("queue", "set", "--order", "fifo", "--grace", "30s", "--backfill", "easy")
    assert result.exit_code == Exit.OK, result.stderr
    assert "order fifo" in result.stdout
    sent = fake_cluster.only_request("SetQueue")
    assert (sent.order, sent.grace_ms) == (queue_pb2.QueueSettings.ORDER_FIFO, 30_000)
    assert not sent.HasField("ageing_ms")
    request = types_pb2.Allocation(id=7, agent_id="a", position=1, resources={"cpu": 1000})
    row = queue_pb2.ListQueueResponse.Row(request=request, standing=5, promised_start_ms=1)
    fake_cluster.respond("ListQueue", queue_pb2.ListQueueResponse(rows=[row]))
    assert "overdue" in raftalloc("queue", "list").stdout
    fake_cluster.respond("GetQueue", queue_pb2.GetQueueResponse(settings=settings, waiting_count=3))
    assert "3 waiting" in raftalloc("queue", "show").stdout


def test_usage_history_settings_are_sent_and_shown(fake_cluster, raftalloc):
    settings = queue_pb2.QueueSettings(
        order=queue_pb2.QueueSettings.ORDER_FAIR_TREE, half_life_ms=604_800_000, past_weight=500
    )
    fake_cluster.respond("SetQueue", queue_pb2.SetQueueResponse(settings=settings))
    arguments = ("--order", "fair_tree", "--half-life", "7d", "--past-weight", "0.5")
    result = raftalloc("queue", "set", *arguments)
    assert "half-life of 7d, with fair-share weight 0.5 relative to current usage" in result.stdout
    sent = fake_cluster.only_request("SetQueue")
    assert (sent.half_life_ms, sent.past_weight, sent.reset) == (604_800_000, 500, 0)
    assert raftalloc("queue", "set", "--past-weight", "-1").exit_code == Exit.USAGE


def test_list_shows_the_likely_range(fake_cluster, raftalloc):
    likely = types_pb2.StartRange(earliest_ms=60_000, median_ms=90_000, latest_ms=300_000)
    request = types_pb2.Allocation(id=7, estimate={"unknown": "NOTHING_ENDS", "likely": likely})
    fake_cluster.respond("ListQueue", queue_pb2.ListQueueResponse(rows=[{"request": request}]))
    assert "likely 1970-01-01 00:01:00Z to 00:05:00Z" in raftalloc("queue", "list").stdout


def test_list_shows_the_share_that_decides(fake_cluster, raftalloc):
    row = {"share_millionths": 1, "shortage_share_of": "pg", "shortage_share_millionths": 250_000}
    fake_cluster.respond("ListQueue", queue_pb2.ListQueueResponse(rows=[row]))
    assert "25.0% of pg" in raftalloc("queue", "list").stdout


def test_list_shows_how_many_members_wait(fake_cluster, raftalloc):
    request = types_pb2.Allocation(id=7, resources={"cpu": 1000}, waiting_count=2)
    fake_cluster.respond("ListQueue", queue_pb2.ListQueueResponse(rows=[{"request": request}]))
    assert "cpu=1 (each of 2 members)" in raftalloc("queue", "list").stdout


def test_piped_list_keeps_the_shortages_apart_from_the_rows(fake_cluster, raftalloc):
    fake_cluster.respond("ListQueue", queue_pb2.ListQueueResponse(rows=[{"request": {"id": 7}}]))
    fake_cluster.respond(
        "GetQueue", queue_pb2.GetQueueResponse(shortages=[{"message": "pg: full"}])
    )
    assert raftalloc("queue", "list").stderr == "pg: full\n"


def test_hold_that_outlasts_the_estimated_start_is_shown_as_an_expiry(fake_cluster, raftalloc):
    hour_ms = 3_600_000
    row = {"request": {"id": 1, "estimate": {"start_ms": hour_ms}}, "held_until_ms": 5 * hour_ms}
    fake_cluster.respond("ListQueue", queue_pb2.ListQueueResponse(rows=[row]))
    fake_cluster.respond("GetQueue", queue_pb2.GetQueueResponse())
    assert "hold expires 1970-01-01 05:00" in raftalloc("queue", "list").stdout


def test_terminal_shows_overdue_requests_holds_and_likely_ranges(fake_cluster, terminal):
    minute_ms = 60_000
    now_ms = time.time_ns() // 10**6
    likely = {"earliest_ms": now_ms + 20 * minute_ms, "latest_ms": now_ms + 40 * minute_ms}
    rows = [
        {"request": {"id": 1}, "standing": 5, "held_until_ms": now_ms + 30 * minute_ms},
        {
            "request": {"id": 3, "estimate": {"likely": {**likely, "median_ms": now_ms}}},
            "standing": 2,
        },
    ]
    fake_cluster.respond("ListQueue", queue_pb2.ListQueueResponse(rows=rows))
    fake_cluster.respond("GetQueue", queue_pb2.GetQueueResponse())
    _, overdue, other, note, *_ = terminal("queue list")
    assert "overdue" in overdue
    assert "hold expires in 30m" in overdue
    assert "only quota" in note
    assert other.split() == ["0", "3", "0.0%", "-", "likely", "in", "20m", "to", "40m"]

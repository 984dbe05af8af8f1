"""`raftalloc at` runs the list commands at a past index or time."""

import json

import pytest

from raftalloc.api.labels import PROJECT_LABEL
from raftalloc.api.v1 import (
    allocator_pb2,
    fleet_pb2,
    queue_pb2,
    quotas_pb2,
    reservations_pb2,
    types_pb2,
    usage_pb2,
)
from raftalloc.cli.output import Exit
from raftalloc.errors import Compacted

NOUNS = (
    ("allocations", "List", allocator_pb2.ListResponse),
    ("queue", "ListQueue", queue_pb2.ListQueueResponse),
    ("nodes", "ListNodes", fleet_pb2.ListNodesResponse),
    ("quotas", "ListQuotas", quotas_pb2.ListQuotasResponse),
    ("reservations", "Reservations/List", reservations_pb2.ListReservationsResponse),
    ("utilization", "Utilization", usage_pb2.UtilizationResponse),
)


@pytest.mark.parametrize(("noun", "method", "response"), NOUNS)
def test_index_is_accepted_before_or_after_the_noun(
    noun, method, response, fake_cluster, raftalloc
):
    fake_cluster.respond(method, response())
    for words in (("at", "--index", "7", noun), ("at", noun, "--index", "7")):
        result = raftalloc(*words, "--json")
        assert result.exit_code == Exit.OK, result.output
        assert isinstance(json.loads(result.stdout), dict)
    assert [each.at_index for each in fake_cluster.requests(method.rpartition("/")[2])] == [7, 7]


def test_relative_time_uses_the_cluster_clock(fake_cluster, raftalloc):
    def response(request: usage_pb2.UtilizationRequest) -> usage_pb2.UtilizationResponse:
        return usage_pb2.UtilizationResponse(at_ms=9_000_000_000_000)

    fake_cluster.respond("Utilization", response)
    assert raftalloc("at", "--time", "-2h", "utilization").exit_code == Exit.OK
    assert fake_cluster.requests("Utilization")[-1].at_time_ms == 9_000_000_000_000 - 7_200_000
    assert raftalloc("at", "utilization", "--time", "2026-12-01T09:00:00Z").exit_code == Exit.OK
    assert fake_cluster.requests("Utilization")[-1].at_time_ms == 1_796_115_600_000


def test_all_pages_use_the_same_index(fake_cluster, raftalloc):
    def response(request: allocator_pb2.ListRequest) -> allocator_pb2.ListResponse:
        ids = [1, 2] if not request.page_after else [3]
        rows = [types_pb2.Allocation(id=each) for each in ids]
        return allocator_pb2.ListResponse(
            allocations=rows, index=42, next_page_after=0 if request.page_after else 2
        )

    fake_cluster.respond("List", response)
    result = raftalloc("at", "allocations", "--time", "2026-12-01T09:00:00Z", "--json")
    assert [row["id"] for row in json.loads(result.stdout)["allocations"]] == [1, 2, 3]
    first, second = fake_cluster.requests("List")
    assert (first.at_index, bool(first.at_time_ms)) == (0, True)
    assert (second.at_index, second.at_time_ms) == (42, 0)


@pytest.mark.parametrize(
    ("words", "field"),
    [
        (("at", "nodes"), "index or time"),
        (("at", "--index", "3", "nodes", "--index", "4"), "--index"),
        (("at", "--index", "3", "nodes", "--time", "-1h"), "--time"),
        (("at", "nodes", "--index", "3", "--time", "-1h"), "--time"),
        (("at", "nodes", "--time", "recently"), "--time"),
        (("at", "nodes", "--time", "-1"), ""),
    ],
)
def test_missing_repeated_or_invalid_time_is_a_usage_error(words, field, fake_cluster, raftalloc):
    fake_cluster.respond("ListNodes", fleet_pb2.ListNodesResponse())
    fake_cluster.respond("Utilization", usage_pb2.UtilizationResponse(at_ms=10_000))
    result = raftalloc(*words)
    if words[-1] == "-1":  # a second ago
        assert result.exit_code == Exit.OK
        return
    assert result.exit_code == Exit.USAGE, result.output
    assert "remedy" in result.stderr
    assert f"error {field}: " in result.stderr


def test_compacted_index_error_names_the_oldest_available(fake_cluster, raftalloc):
    fake_cluster.respond("ListNodes", Compacted(5, 900))
    result = raftalloc("at", "nodes", "--index", "5")
    assert result.exit_code == Exit.FAILURE
    assert "the oldest available index is 900" in result.stderr


def test_compacted_state_error_gives_the_date_and_points_to_the_archive(fake_cluster, raftalloc):
    fake_cluster.respond("ListNodes", Compacted(5, 900, kept_from_ms=86_400_007))
    message = raftalloc("at", "nodes", "--index", "5").stderr
    assert "kept only from 1970-01-02T00:00:00.007Z" in message
    assert "`raftalloc audit log --until 1970-01-02T00:00:00.007Z`" in message


@pytest.mark.parametrize("option", ["--index", "--time"])
def test_past_queue_names_the_shortages_of_that_moment(option, cli):
    for name in ("mysql", "oracle"):
        cli(f"node register {name} --provider db_connections.{name}=1")
        cli(f"submit db_connections.{name}=1 --agent holder_{name}")
    cli("submit db_connections.mysql=1 --agent night_1 --wait 1h", Exit.QUEUED)
    queue = json.loads(cli("queue list --json").stdout)
    (row,) = queue["rows"]
    moment = queue["index"] if option == "--index" else row["request"]["queued_ms"]
    cli(f"allocation cancel {row['request']['id']}")
    cli("submit db_connections.oracle=1 --agent day_1 --wait 1h", Exit.QUEUED)
    printed = cli(f"at queue {option} {moment}").output
    assert "\nmysql: 1 of 1" in printed
    assert "oracle" not in printed


@pytest.mark.parametrize("moment", ["--index 7", "--time 2026-12-01T09:00:00Z"])
def test_past_allocation_has_its_age_at_that_moment(moment, fake_cluster, raftalloc):
    at_ms = 1_796_115_600_000
    job = types_pb2.Allocation(id=1, granted_ms=at_ms - 90_000, labels={PROJECT_LABEL: "audit"})
    fake_cluster.respond("List", allocator_pb2.ListResponse(allocations=[job]))
    fake_cluster.respond("Utilization", usage_pb2.UtilizationResponse(at_ms=at_ms))
    header, row = raftalloc("at", "allocations", *moment.split()).stdout.splitlines()
    assert row[header.index(" AGE ") :].strip() == "1m 30s"

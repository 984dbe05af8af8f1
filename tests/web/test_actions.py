"""The arguments of the UI's actions."""

import asyncio
import json
from datetime import UTC, datetime
from unittest.mock import AsyncMock

import pytest

from raftalloc.api.v1 import access_pb2, admin_pb2, fleet_pb2, simulation_pb2
from raftalloc.errors import Forbidden, InvalidRequest, Overloaded, Rejected, ReplicaFailed
from raftalloc.web import actions

MINUTE_MS = 60_000
HOUR_MS = 60 * MINUTE_MS
NOW_MS = int(datetime(2099, 1, 5, 3, 37, tzinfo=UTC).timestamp() * 1000)
"""19:37 on 4 January 2099 in Los Angeles."""


class Dialog:
    """A drain dialog that was opened at `NOW_MS`, for a cluster of one node."""

    def __init__(self, **typed):
        self.typed = {"node_id": "n", "zone": "America/Los_Angeles", **typed}
        self.client = AsyncMock()
        self.status = self.client.admin.status.return_value = admin_pb2.StatusResponse()
        self.status.clock_ms = NOW_MS
        self.client.fleet.list_nodes.return_value = fleet_pb2.ListNodesResponse()
        self.node = self.client.fleet.list_nodes.return_value.nodes.add()
        self.client.fleet.drain.return_value = fleet_pb2.NodeChangeResponse()
        self.client.simulation.what_if.return_value = simulation_pb2.WhatIfResponse(outcomes=[{}])
        self.identity = self.client.access.who_am_i.return_value = access_pb2.WhoAmIResponse()
        self.identity.grants.add(permissions=["view"])
        self.preview = self._run("preview_drain")["plan"]

    def confirm(self, after_ms=0):
        """Return the request that the cluster gets."""
        self.status.clock_ms += after_ms
        self._run("drain", previewed=self.preview)
        return self.client.fleet.drain.call_args.args[0]

    def _run(self, action, **more):
        return json.loads(
            json.dumps(asyncio.run(actions.run(self.client, action, self.typed | more)))
        )


@pytest.mark.parametrize(
    ("text", "zone", "utc_time"),
    [
        ("2099-01-09 08:00", "", "09 08:00"),
        ("2099-01-09T08:00", "Asia/Kolkata", "09 02:30"),
        ("2099-01-09T08:00Z", "Asia/Kolkata", "09 08:00"),
        ("2099-01-09 08:00+01:00", "Asia/Kolkata", "09 07:00"),
        ("30m", "America/Los_Angeles", "05 04:07"),
        ("Tomorrow", "America/Los_Angeles", "05 08:00"),
        ("2099-03-08T03:00", "America/Los_Angeles", "08 10:00"),
        pytest.param("2099-11-01T01:30", "America/Los_Angeles", "01 08:30", id="repeated hour"),
    ],
)
def test_deadline_and_start_are_read_in_the_zone_of_the_browser(text, zone, utc_time):
    start_ms = Dialog(start=text, zone=zone, duration="4h").confirm().start_ms
    assert start_ms == Dialog(deadline=text, zone=zone).confirm().deadline_ms
    assert f"{datetime.fromtimestamp(start_ms / 1000, UTC):%d %H:%M}" == utc_time


@pytest.mark.parametrize(
    ("text", "zone"),
    [("2099-03-08T02:30", "America/Los_Angeles"), ("2099-03-29T01:30", "Europe/London")],
)
def test_time_that_daylight_saving_skips_is_refused(text, zone):
    with pytest.raises(InvalidRequest, match="does not exist"):
        Dialog(start=text, zone=zone, duration="4h")


@pytest.mark.parametrize(
    "text", ["18:00", "6:00:00", "18", "+18", "in 4", "+4:00", "1.5", "1-12", "today", "-1m"]
)
def test_ambiguous_or_past_deadline_is_refused(text):
    with pytest.raises(InvalidRequest, match="deadline"):
        Dialog(deadline=text)


@pytest.mark.parametrize("text", ["4", " 4 ", "1.5", "4:00"])
def test_length_needs_a_unit(text):
    with pytest.raises(InvalidRequest, match="needs a unit"):
        Dialog(duration=text)


def test_duration_counts_from_the_confirmation():
    assert Dialog(deadline="3s").confirm(after_ms=5000).deadline_ms == NOW_MS + 8000


@pytest.mark.parametrize(
    "typed", [{"deadline": "2099-01-04 19:38"}, {"start": "2099-01-04T19:38", "duration": "4h"}]
)
def test_time_that_passes_before_the_confirmation_is_refused(typed):
    dialog = Dialog(**typed)
    with pytest.raises(InvalidRequest, match="in the past"):
        dialog.confirm(after_ms=2 * MINUTE_MS)
    dialog.client.fleet.drain.assert_not_called()


def test_tomorrow_is_confirmed_again_after_midnight():
    with pytest.raises(Rejected, match="changed since the preview"):
        Dialog(deadline="tomorrow").confirm(after_ms=5 * HOUR_MS)


def test_window_that_was_booked_after_the_preview_is_not_replaced():
    dialog = Dialog(duration="4h")
    dialog.node.maintenance.add(start_ms=NOW_MS + HOUR_MS, end_ms=NOW_MS + 2 * HOUR_MS)
    with pytest.raises(Rejected, match="changed since the preview"):
        dialog.confirm()
    dialog.client.fleet.drain.assert_not_called()


@pytest.mark.parametrize(("deadline", "counts"), [("now", [0, 0, 3]), ("30m", [2, 1, 0])])
def test_allocations_without_time_to_move_count_as_ended(deadline, counts):
    dialog = Dialog(deadline=deadline)
    dialog.node.allocations_count = 3
    response = fleet_pb2.NodeChangeResponse(moving_count=2, staying_count=1)
    dialog.client.fleet.drain.return_value = response
    result = dialog._run("drain", previewed=dialog.preview)
    assert [int(result[f"{each}_count"]) for each in ("moving", "staying", "ended")] == counts


@pytest.mark.parametrize("error", [Overloaded, ReplicaFailed, Forbidden])
def test_failed_simulation_does_not_prevent_a_drain(error):
    dialog = Dialog(deadline="30m")
    dialog.client.simulation.what_if.side_effect = error("no simulation")
    assert dialog._run("preview_drain") == {"plan": dialog.preview, "ending": None}
    assert dialog.confirm().deadline_ms == NOW_MS + 30 * MINUTE_MS


@pytest.mark.parametrize(
    ("scope", "count"), [({"pool": "lab"}, 1), ({"pool": "other"}, 0), ({"quota": "vision"}, 0)]
)
def test_drain_is_simulated_only_if_that_records_no_denial(scope, count):
    dialog = Dialog(deadline="30m")
    dialog.node.attributes["pool"] = "lab"
    dialog.identity.grants[0].binding.CopyFrom(access_pb2.Binding(**scope))
    dialog.client.simulation.what_if.reset_mock()
    assert dialog._run("preview_drain")["plan"] == dialog.preview
    assert dialog.client.simulation.what_if.call_count == count

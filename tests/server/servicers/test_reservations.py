"""The Reservations service on an embedded replica."""

import pytest

from raftalloc import InvalidRequest, Rejected
from raftalloc.api.v1 import reservations_pb2, simulation_pb2
from tests.server.support.embedded import allocate, register, run

pytestmark = pytest.mark.slow

Reservation = reservations_pb2.Reservation
HOUR = 3_600_000
CPU = {"cpu": 4000}


def request(**fields):
    return reservations_pb2.ReserveRequest(**{"workflow_id": "w", "duration_ms": HOUR, **fields})


async def reserve(client, **fields):
    return (await client.reservations.reserve(request(**fields))).reservation


def test_rejection_names_the_window_that_earliest_books():
    async def scenario(client):
        await register(client, "n1")
        await register(client, "n2")
        first = await reserve(client, nodes=2, earliest=True)
        assert [each.node_id for each in first.nodes] == ["n1", "n2"]
        assert first.resources == {"cpu": 8000}
        with pytest.raises(Rejected, match="the earliest window that fits") as caught:
            await reserve(client, resources=CPU, start_ms=first.end_ms - 1)
        assert caught.value.numbers["earliest_start"] == first.end_ms
        assert (await reserve(client, resources=CPU, earliest=True)).start_ms == first.end_ms

    run(scenario)


def test_series_lists_its_occurrences_and_reports_those_that_do_not_fit():
    async def scenario(client):
        await register(client, "n1")
        daily = await reserve(client, resources=CPU, cron="@daily", timezone="asia/tokyo")
        assert (daily.state, daily.template.timezone) == (Reservation.STATE_RECURRING, "Asia/Tokyo")
        assert [bool(each.reservation_id) for each in daily.template.occurrences] == [True] * 14
        clashing = await reserve(client, resources=CPU, cron="0 15 * * *")
        assert [each.code for each in clashing.template.occurrences] == ["NO_CAPACITY"] * 14
        await client.reservations.cancel(reservations_pb2.CancelReservationRequest(id=daily.id))
        # The other series takes the freed windows at once if its next one is near.
        listed = (await client.reservations.list()).reservations
        assert {each.template_id or each.id for each in listed} == {clashing.id}

    run(scenario)


def test_what_if_extends_a_series_as_time_advances():
    async def scenario(client):
        await register(client, "n1")
        steps = [{"reserve": request(resources=CPU, cron="@daily")}, {"advance_ms": 30 * 24 * HOUR}]
        result = await client.simulation.what_if(simulation_pb2.WhatIfRequest(steps=steps))
        counts = result.event_counts
        assert (counts["ReservationMade"], counts["ReservationOpened"]) == (44, 30)

    run(scenario)


def test_trigger_fires_once_and_the_id_then_stands_for_the_booking():
    async def scenario(client):
        await register(client, "n1")
        waiting = await reserve(client, resources=CPU, on_trigger="breach")
        assert waiting.state == Reservation.STATE_CONDITIONAL
        trigger = reservations_pb2.TriggerRequest(name="breach")
        assert (await client.reservations.trigger(trigger)).fired_count == 1
        found = await client.reservations.get(reservations_pb2.GetReservationRequest(id=waiting.id))
        assert found.reservation.state == Reservation.STATE_OPEN
        assert found.reservation.template_id == waiting.id
        with pytest.raises(Rejected) as caught:
            await client.reservations.trigger(trigger)
        assert caught.value.code == "UNKNOWN_TRIGGER"

    run(scenario)


def test_standing_reservation_serves_its_own_agent_type_by_default():
    async def scenario(client):
        await register(client, "n1")
        standing = await reserve(
            client, resources=CPU, duration_ms=0, standing=True, agent_type="oncall"
        )
        assert (await allocate(client, "other_1")).HasField("rejected")
        (draw,) = (await allocate(client, "oncall_1")).granted.allocations
        assert (draw.reservation_id, draw.ends_ms, standing.end_ms) == (standing.id, 0, 0)

    run(scenario)


def test_bad_input_names_its_field_and_creates_nothing():
    cases = [
        ({}, "start_ms"),
        ({"cron": "0 9 * *"}, "cron"),
        ({"cron": "0 0 30 2 *"}, "cron"),
        ({"cron": "*/60 2 * 3 0L", "timezone": "Europe/Berlin"}, "cron"),
        ({"cron": "*/30 * * * *"}, "cron"),
        ({"cron": "@daily", "timezone": "Mars/Olympus"}, "timezone"),
        ({"cron": "@daily", "on_trigger": "t"}, "cron"),
        ({"earliest": True, "timezone": "UTC"}, "timezone"),
        ({"earliest": True, "expires_after_ms": 1}, "expires_after_ms"),
        ({"earliest": True, "nodes": 1001}, "nodes"),
        ({"earliest": True, "nodes": 2, "all_nodes": True}, "nodes"),
        ({"earliest": True, "nodes": 2, "resources": {"api_quota": 1}}, "nodes"),
        ({"earliest": True, "resources": {}}, "resources"),
        ({"standing": True}, "duration_ms"),
        ({"on_trigger": ""}, "on_trigger"),
        ({"on_workflow_end": "x", "start_ms": 1}, "start_ms"),
    ]

    async def scenario(client):
        await register(client, "n1")
        for fields, field in cases:
            with pytest.raises(InvalidRequest) as caught:
                await reserve(client, **{"resources": CPU, **fields})
            assert caught.value.field == field, fields
        assert not (await client.reservations.list()).reservations

    run(scenario)

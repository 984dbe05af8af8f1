"""The requests and output of `raftalloc reservation`, with scripted responses."""

import pytest

from raftalloc.api.v1 import (
    reservations_pb2,
    usage_pb2,
)
from raftalloc.cli.commands.reservation.tables import print_reservation
from raftalloc.cli.output import Exit


def test_create_sends_the_window_and_resources(fake_cluster, raftalloc):
    created = reservations_pb2.Reservation(id=3, start_ms=1000, end_ms=2000)
    fake_cluster.respond("Reserve", reservations_pb2.ReserveResponse(reservation=created))
    fake_cluster.respond("Utilization", usage_pb2.UtilizationResponse())
    words = ("reservation", "create", "wf", "cpu=8", "gpu=1", "--duration", "2h")
    assert raftalloc(*words, "--start", "2026-12-01T09:00:00Z").exit_code == Exit.OK
    sent = fake_cluster.only_request("Reserve")
    assert (sent.start_ms, sent.duration_ms) == (1_796_115_600_000, 7_200_000)
    assert dict(sent.resources) == {"cpu": 8000, "gpu": 1000}


@pytest.mark.parametrize("start", ["now", "+0s"])
def test_start_now_is_one_second_after_cluster_time(start, fake_cluster, raftalloc):
    now_ms = 4_000_000_000_000
    fake_cluster.respond("Utilization", usage_pb2.UtilizationResponse(at_ms=now_ms))
    fake_cluster.respond("Reserve", reservations_pb2.ReserveResponse())
    words = ("reservation", "create", "wf", "cpu=8", "--duration", "2h", "--start", start)
    assert raftalloc(*words).exit_code == Exit.OK
    assert fake_cluster.only_request("Reserve").start_ms == now_ms + 1000


def test_reservations_are_listed_and_cancelled(fake_cluster, raftalloc):
    booked = reservations_pb2.Reservation(
        id=3,
        state=reservations_pb2.Reservation.STATE_BOOKED,
        workflow_id="wf",
        start_ms=1,
        end_ms=2,
    )
    fake_cluster.respond(
        "Reservations/List", reservations_pb2.ListReservationsResponse(reservations=[booked])
    )
    fake_cluster.respond("Reservations/Cancel", reservations_pb2.CancelReservationResponse(index=4))
    assert "BOOKED" in raftalloc("reservation", "list").stdout
    assert raftalloc("reservation", "cancel", "3").exit_code == Exit.OK
    assert fake_cluster.only_request("Cancel").id == 3


def test_reservation_names_its_providers(capsys):
    suppliers = {"cpu": "box", "db_connections": "elasticsearch"}
    print_reservation(reservations_pb2.Reservation(id=7, node_id="box", suppliers=suppliers))
    assert "db_connections from elasticsearch" in capsys.readouterr().out

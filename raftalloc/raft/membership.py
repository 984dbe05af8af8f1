"""Cluster configurations: their encoding and the permitted changes.

Each configuration entry holds the full member list. It takes effect when appended and is undone if
truncated. A change affects at most one voter, so the majorities of consecutive configurations
overlap (Raft dissertation, 4.1). New replicas join as learners (4.2.1).

Membership is bound to an incarnation, the random id of a data directory. The replica id is not
enough, because a wiped replica has forgotten its votes and acknowledgements.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Final, Self

import msgpack

from raftalloc.errors import DataDirectoryError, InvalidRequest, Rejected
from raftalloc.ports import Seat

if TYPE_CHECKING:
    from collections.abc import Mapping

MEMBERSHIP: Final = b"\x02"
"""Type byte of a configuration entry."""
VOTERS_MAX: Final = 7
SEATS_MAX: Final = 9
INCARNATION_BYTES: Final = 16

UNKNOWN_REPLICA: Final = "UNKNOWN_REPLICA"
REPLICA_EXISTS: Final = "REPLICA_EXISTS"
LAST_VOTER: Final = "LAST_VOTER"
TOO_MANY_REPLICAS: Final = "TOO_MANY_REPLICAS"
QUORUM_AT_RISK: Final = "QUORUM_AT_RISK"
CHANGE_UNDER_WAY: Final = "CHANGE_UNDER_WAY"
REPLICA_LEADS: Final = "REPLICA_LEADS"

_FORMAT: Final = 1
Seats = tuple[Seat, ...]
"""All members, sorted by replica id."""


def encode(seats: Seats) -> bytes:
    """Encode a configuration for the log or a snapshot."""
    rows = [
        [seat.replica_id, seat.raft, seat.grpc, seat.http, seat.is_voter, seat.incarnation]
        for seat in seats
    ]
    packed: bytes = msgpack.packb([_FORMAT, rows])
    return packed


def decode(data: bytes) -> Seats:
    """Decode a configuration, ignoring fields appended by later versions.

    Raises `DataDirectoryError` if it is malformed.
    """
    try:
        _, rows, *_ = msgpack.unpackb(data)
        return tuple(Seat(*row[:6]) for row in rows)
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise DataDirectoryError(
            "cannot decode a cluster configuration in the Raft log; "
            "run the raftalloc version that wrote it"
        ) from error


def seat_of(seats: Seats, replica_id: str) -> Seat | None:
    """Return the member with this id, if any."""
    return next((seat for seat in seats if seat.replica_id == replica_id), None)


def voters_of(seats: Seats) -> frozenset[str]:
    """Return the ids of the voting members."""
    return frozenset(seat.replica_id for seat in seats if seat.is_voter)


def address_of(text: str) -> tuple[str, int]:
    """Parse host:port, or raise `InvalidRequest`. An empty string yields ("", 0)."""
    host, _, port = text.rpartition(":")
    if not text:
        return "", 0
    if not host or not port.isdecimal():
        raise InvalidRequest(
            "raft_address", f"{text!r} is not host:port", "specify both a host and a port"
        )
    return host, int(port)


def seats_of(peers: Mapping[str, tuple[str, int]]) -> Seats:
    """Build an all-voter configuration from Raft addresses alone."""
    return tuple(
        Seat(name, f"{host}:{port}" if host else "", "", "", is_voter=True, incarnation=b"")
        for name, (host, port) in sorted(peers.items())
    )


def added(seats: Seats, newcomer: Seat) -> Seats:
    """Return the configuration with a new learner, or raise `Rejected` or `InvalidRequest`."""
    if seat_of(seats, newcomer.replica_id) is not None:
        raise Rejected(
            REPLICA_EXISTS,
            f"{newcomer.replica_id} is already a member",
            field="replica_id",
            remedy="choose another id, or replace the existing replica",
        )
    if len(seats) >= SEATS_MAX or len(voters_of(seats)) >= VOTERS_MAX:
        raise Rejected(
            TOO_MANY_REPLICAS,
            f"the cluster has {len(seats)} replicas; "
            f"the limit is {VOTERS_MAX} voters and {SEATS_MAX} members",
            field="replica_id",
            remedy="remove a replica first",
        )
    taken = {
        address: seat.replica_id for seat in seats for address in (seat.raft, seat.grpc, seat.http)
    }
    for name in ("raft", "grpc", "http"):
        address = getattr(newcomer, name)
        if address and address in taken:
            problem = f"{address} is already used by {taken[address]}"
            raise InvalidRequest(name, problem, "choose an unused address")
    learner = replace(newcomer, is_voter=False, incarnation=b"")
    return _in_order((*seats, learner))


def removed(seats: Seats, replica_id: str) -> Seats:
    """Return the configuration without a member, or raise `Rejected`."""
    seat = _known(seats, replica_id)
    if seat.is_voter and len(voters_of(seats)) == 1:
        raise Rejected(
            LAST_VOTER,
            f"{replica_id} is the last voter",
            field="replica_id",
            remedy="add another replica and wait until it becomes a voter",
        )
    return tuple(each for each in seats if each is not seat)


def replaced(seats: Seats, replica_id: str) -> Seats:
    """Demote a member to a learner that accepts any incarnation, or raise `Rejected`."""
    seat = _known(seats, replica_id)
    removed(seats, replica_id)
    return _in_order(
        (
            *(each for each in seats if each is not seat),
            replace(seat, is_voter=False, incarnation=b""),
        )
    )


def promoted(seats: Seats, replica_id: str, incarnation: bytes) -> Seats:
    """Make a learner a voter bound to `incarnation`, or raise `Rejected`."""
    seat = _known(seats, replica_id)
    return _in_order(
        (
            *(each for each in seats if each is not seat),
            replace(seat, is_voter=True, incarnation=incarnation),
        )
    )


def _known(seats: Seats, replica_id: str) -> Seat:
    seat = seat_of(seats, replica_id)
    if seat is None:
        there = ", ".join(each.replica_id for each in seats)
        raise Rejected(
            UNKNOWN_REPLICA,
            f"{replica_id!r} is not a cluster member",
            field="replica_id",
            remedy=f"use one of {there}",
        )
    return seat


def _in_order(seats: Seats) -> Seats:
    return tuple(sorted(seats, key=lambda seat: seat.replica_id))


class Peer(str):
    """A replica id that can stand in for pysyncobj's `Node`.

    Nodes are hashed and compared several times per message. Subclassing `str` does this in C,
    whereas `Node` uses Python methods.
    """

    __slots__ = ("address", "id")

    id: str
    address: tuple[str, int]

    def __new__(cls, replica_id: str, address: tuple[str, int] = ("", 0)) -> Self:
        """Create a peer with the given Raft (IP address, port)."""
        peer = super().__new__(cls, replica_id)
        peer.id, peer.address = replica_id, address
        return peer

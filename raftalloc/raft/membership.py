"""Cluster configurations: their encoding and the permitted changes.

Each configuration entry holds the full member list. It takes effect when appended and is undone if
truncated. A change affects at most one voter, so the majorities of consecutive configurations
overlap (Raft dissertation, 4.1). New replicas join as learners (4.2.1).

Membership is bound to an incarnation, the random id of a data directory. The replica id is not
enough, because a wiped replica has forgotten its votes and acknowledgements.
"""

from dataclasses import replace
from typing import TYPE_CHECKING, Final, Self

import msgpack

from raftalloc.base.decoded import checked
from raftalloc.errors import DataDirectoryError, InvalidRequest, Rejected
from raftalloc.runtime.ports import RaftMember

if TYPE_CHECKING:
    from collections.abc import Mapping

MEMBERSHIP: Final = b"\x02"
"""Type byte of a configuration entry."""
VOTERS_MAX: Final = 7
INCARNATION_BYTES: Final = 16

UNKNOWN_REPLICA: Final = "UNKNOWN_REPLICA"
REPLICA_EXISTS: Final = "REPLICA_EXISTS"
LAST_VOTER: Final = "LAST_VOTER"
TOO_MANY_REPLICAS: Final = "TOO_MANY_REPLICAS"
QUORUM_AT_RISK: Final = "QUORUM_AT_RISK"
CHANGE_UNDER_WAY: Final = "CHANGE_UNDER_WAY"
REPLICA_LEADS: Final = "REPLICA_LEADS"

_FORMAT: Final = 1
Configuration = tuple[RaftMember, ...]
"""All members, sorted by replica id."""


def encode(members: Configuration) -> bytes:
    """Encode a configuration for the log or a snapshot."""
    rows = [
        [
            member.replica_id,
            member.raft,
            member.grpc,
            member.http,
            member.is_voter,
            member.incarnation,
        ]
        for member in members
    ]
    packed: bytes = msgpack.packb([_FORMAT, rows])
    return packed


def decode(data: bytes) -> Configuration:
    """Decode a configuration, ignoring fields appended by later versions.

    Raises `DataDirectoryError` if it is malformed.
    """
    try:
        _, rows, *_ = msgpack.unpackb(data)
        return tuple(checked(RaftMember(*row[:6])) for row in rows)
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise DataDirectoryError(
            "cannot decode a cluster configuration in the Raft log; "
            "run the raftalloc version that wrote it"
        ) from error


def find_member(members: Configuration, replica_id: str) -> RaftMember | None:
    """Return the member with this id, if any."""
    return next((member for member in members if member.replica_id == replica_id), None)


def voter_ids(members: Configuration) -> frozenset[str]:
    """Return the ids of the voting members."""
    return frozenset({member.replica_id for member in members if member.is_voter})


def parse_address(text: str) -> tuple[str, int]:
    """Parse host:port, or raise `InvalidRequest`. An empty string yields ("", 0)."""
    host, _, port = text.rpartition(":")
    if not text:
        return "", 0
    if not host or not port.isdecimal():
        raise InvalidRequest(
            "raft_address", f"{text!r} is not host:port", "specify both a host and a port"
        )
    return host.strip("[]"), int(port)


def from_addresses(peers: Mapping[str, tuple[str, int]]) -> Configuration:
    """Build an all-voter configuration from Raft addresses alone."""
    return tuple(
        RaftMember(name, f"{host}:{port}" if host else "", "", "", is_voter=True, incarnation=b"")
        for name, (host, port) in sorted(peers.items())
    )


def advise_joining(replica_id: str, *, has_leader: bool) -> str:
    """Return the remedy for a replica that is not a member. A leader contacts only the IDs that it lists."""
    if has_leader:
        return f"if it lost its data, run `raftalloc replica replace {replica_id}`"
    return (
        "for a new cluster, start all replicas; "
        f"to grow a running cluster, run `raftalloc replica add {replica_id}`; "
        "if a member lost its data, start the others and follow `raftalloc status`"
    )


def add_learner(members: Configuration, new_member: RaftMember) -> Configuration:
    """Return the configuration with a new learner, or raise `Rejected` or `InvalidRequest`."""
    if find_member(members, new_member.replica_id) is not None:
        raise Rejected(
            REPLICA_EXISTS,
            f"{new_member.replica_id} is already a member",
            field="replica_id",
            remedy="choose another id, or replace the existing replica",
        )
    # Learners count, because each is promoted as soon as it catches up.
    if len(members) >= VOTERS_MAX:
        raise Rejected(
            TOO_MANY_REPLICAS,
            f"the cluster has {len(members)} replicas; "
            f"the limit is {VOTERS_MAX}, including learners",
            field="replica_id",
            remedy="remove a replica first",
        )
    host = parse_address(new_member.raft)[0]
    address_owners = {
        address: member.replica_id
        for member in members
        # The HTTP address is only bound, so other machines can use the same one.
        for address in (member.raft, member.grpc, member.http)
        if address != member.http or parse_address(member.raft)[0] == host
    }
    for name in ("raft", "grpc", "http"):
        address = getattr(new_member, name)
        if address and address in address_owners:
            problem = f"{address} is already used by {address_owners[address]}"
            raise InvalidRequest(name, problem, "choose an unused address")
    learner = replace(new_member, is_voter=False, incarnation=b"")
    return _sort_by_id((*members, learner))


def remove_member(members: Configuration, replica_id: str) -> Configuration:
    """Return the configuration without a member, or raise `Rejected`."""
    member = _require_member(members, replica_id)
    if member.is_voter and len(voter_ids(members)) == 1:
        raise Rejected(
            LAST_VOTER,
            f"{replica_id} is the last voter",
            field="replica_id",
            remedy="add another replica and wait until it becomes a voter",
        )
    return tuple(other for other in members if other is not member)


def replace_member(members: Configuration, replica_id: str) -> Configuration:
    """Demote a member to a learner that accepts any incarnation, or raise `Rejected`."""
    member = _require_member(members, replica_id)
    remove_member(members, replica_id)
    return _sort_by_id(
        (
            *(other for other in members if other is not member),
            replace(member, is_voter=False, incarnation=b""),
        )
    )


def promote_learner(members: Configuration, replica_id: str, incarnation: bytes) -> Configuration:
    """Make a learner a voter bound to `incarnation`, or raise `Rejected`."""
    member = _require_member(members, replica_id)
    return _sort_by_id(
        (
            *(other for other in members if other is not member),
            replace(member, is_voter=True, incarnation=incarnation),
        )
    )


def _require_member(members: Configuration, replica_id: str) -> RaftMember:
    member = find_member(members, replica_id)
    if member is None:
        known_ids = ", ".join(other.replica_id for other in members)
        raise Rejected(
            UNKNOWN_REPLICA,
            f"{replica_id!r} is not a cluster member",
            field="replica_id",
            remedy=f"use one of {known_ids}",
        )
    return member


def _sort_by_id(members: Configuration) -> Configuration:
    return tuple(sorted(members, key=lambda member: member.replica_id))


class Peer(str):
    """A replica id that can stand in for pysyncobj's `Node`.

    Nodes are hashed and compared several times per message. Subclassing `str` does this in C,
    whereas `Node` uses Python methods.
    """

    __slots__ = ("address", "id")

    id: str
    address: tuple[str, int]

    def __new__(cls, replica_id: str, address: tuple[str, int] = ("", 0)) -> Self:
        """Create a peer with the given Raft (host, port)."""
        peer = super().__new__(cls, replica_id)
        peer.id = replica_id
        peer.address = address
        return peer

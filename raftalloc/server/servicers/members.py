"""The membership methods of the Admin service."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import admin_pb2
from raftalloc.errors import InvalidRequest, Rejected
from raftalloc.ports import Seat
from raftalloc.raft.membership import REPLICA_LEADS
from raftalloc.server import validation
from raftalloc.server.convert import requests

if TYPE_CHECKING:
    from raftalloc.ports import Consensus
    from raftalloc.server.rpc import Call


REPLICA_ID_CHARACTERS_MAX: Final = 64
_PLAIN: Final = frozenset("abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-_.")


class ReplicasServicer:
    """See protos/raftalloc/api/v1/admin.proto."""

    _consensus: Consensus

    async def ListReplicas(
        self, request: admin_pb2.ListReplicasRequest, call: Call
    ) -> admin_pb2.ListReplicasResponse:
        """List the members and their replication progress."""
        requests.no_surplus(request)
        await self._consensus.read_index()
        consensus = self._consensus
        progress, last = consensus.progress(), consensus.commit_index
        leader_id, strangers = consensus.leader_id, consensus.strangers
        return admin_pb2.ListReplicasResponse(
            members=[
                _member(
                    seat,
                    progress.get(seat.replica_id, (last, 0.0)),
                    leads=seat.replica_id == leader_id,
                    is_stranger=seat.replica_id in strangers,
                )
                for seat in consensus.decided_members
            ],
            last_index=last,
        )

    async def AddReplica(
        self, request: admin_pb2.AddReplicaRequest, call: Call
    ) -> admin_pb2.AddReplicaResponse:
        """Add a replica, initially as a learner."""
        requests.no_surplus(request)
        seat = Seat(
            replica_id=_replica_id(request.replica_id),
            raft=_address("raft_address", request.raft_address),
            grpc=_address("address", request.address),
            http=_address("http_address", request.http_address),
            is_voter=False,
            incarnation=b"",
        )
        return admin_pb2.AddReplicaResponse(index=await self._consensus.add_member(seat))

    async def RemoveReplica(
        self, request: admin_pb2.RemoveReplicaRequest, call: Call
    ) -> admin_pb2.RemoveReplicaResponse:
        requests.no_surplus(request)
        index = await self._consensus.remove_member(_replica_id(request.replica_id))
        return admin_pb2.RemoveReplicaResponse(index=index)

    async def ReplaceReplica(
        self, request: admin_pb2.ReplaceReplicaRequest, call: Call
    ) -> admin_pb2.ReplaceReplicaResponse:
        """Let a follower rejoin with a new data directory.

        The leader cannot be replaced, since it has every acknowledged write.
        """
        requests.no_surplus(request)
        replica_id = _replica_id(request.replica_id)
        if self._consensus.is_leader and replica_id == self._consensus.leader_id:
            raise Rejected(
                REPLICA_LEADS,
                f"{replica_id} is the leader and has not lost its data",
                field="replica_id",
                remedy="check the id with `raftalloc replica list`, "
                "or run `raftalloc admin transfer` first to replace it anyway",
            )
        index = await self._consensus.replace_member(replica_id)
        return admin_pb2.ReplaceReplicaResponse(index=index)


def _member(
    seat: Seat, progress: tuple[int, float], *, leads: bool, is_stranger: bool
) -> admin_pb2.Member:
    return admin_pb2.Member(
        replica_id=seat.replica_id,
        address=seat.grpc,
        raft_address=seat.raft,
        http_address=seat.http,
        voter=seat.is_voter,
        leader=leads,
        match_index=progress[0],
        heard_ms=int(progress[1] * 1000),
        incarnation=seat.incarnation.hex(),
        stranger=is_stranger,
    )


def _replica_id(text: str) -> str:
    name = validation.name("replica_id", text)
    if not name or len(name) > REPLICA_ID_CHARACTERS_MAX or not set(name) <= _PLAIN:
        raise InvalidRequest(
            "replica_id",
            f"{validation.shown(text)} is not a valid replica id",
            "use up to 64 letters, digits, '-' and '_', as in cluster.toml",
        )
    return name


def _address(field: str, text: str) -> str:
    """Validate a host:port address. Raises InvalidRequest."""
    host, _, port = text.rpartition(":")
    if not host or not port.isdecimal() or not 1 <= int(port) <= 65_535 or len(text) > 64:
        raise InvalidRequest(
            field, f"{validation.shown(text)} is not a valid address", "use host:port"
        )
    return text

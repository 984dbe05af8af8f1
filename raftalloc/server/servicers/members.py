"""The membership methods of the Admin service."""

import re
from dataclasses import replace
from typing import TYPE_CHECKING, Final

from raftalloc.api.v1 import admin_pb2
from raftalloc.config.load import is_reserved_replica_id
from raftalloc.config.options import NAME_PATTERN
from raftalloc.errors import InvalidRequest, Rejected
from raftalloc.raft.membership import REPLICA_LEADS
from raftalloc.runtime.ports import RaftMember
from raftalloc.security.names import is_dialable, is_ip_address
from raftalloc.server import validation

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from raftalloc.config import Config
    from raftalloc.runtime.ports import Consensus
    from raftalloc.server.rpc import Call


_PORT: Final = re.compile("[1-9][0-9]{0,4}")
REPLICA_ID_CHARACTERS_MAX: Final = 64
_REPLICA_ID_CHARACTERS: Final = frozenset(
    "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789-_."
)


class ReplicasServicer:
    """See protos/raftalloc/api/v1/admin.proto."""

    _config: Config
    _consensus: Consensus
    _unreachable_addresses: Callable[[str], Mapping[str, str]]

    async def ListReplicas(
        self, request: admin_pb2.ListReplicasRequest, call: Call
    ) -> admin_pb2.ListReplicasResponse:
        """List the members and their replication progress."""
        await self._consensus.read_index()
        consensus = self._consensus
        progress = consensus.progress()
        last = consensus.commit_index
        leader_id = consensus.leader_id
        mismatched = consensus.mismatched_members
        return admin_pb2.ListReplicasResponse(
            members=[
                _member_to_proto(
                    self._with_configured_addresses(member),
                    progress.get(member.replica_id, (last, 0.0)),
                    is_leader=member.replica_id == leader_id,
                    incarnation_mismatch=member.replica_id in mismatched,
                    unreachable_addresses=self._unreachable_addresses(member.replica_id),
                )
                for member in consensus.committed_members
            ],
            last_index=last,
        )

    def _with_configured_addresses(self, member: RaftMember) -> RaftMember:
        """Report the addresses in use: cluster.toml takes precedence over the log."""
        for each in self._config.replicas:
            if each.replica_id == member.replica_id:
                return replace(
                    member, raft=str(each.raft), grpc=str(each.grpc), http=str(each.http)
                )
        return member

    async def AddReplica(
        self, request: admin_pb2.AddReplicaRequest, call: Call
    ) -> admin_pb2.AddReplicaResponse:
        """Add a replica, initially as a learner."""
        member = RaftMember(
            replica_id=_parse_new_replica_id(request.replica_id),
            raft=_parse_address("raft_address", request.raft_address),
            grpc=_parse_address("address", request.address),
            http=_parse_address("http_address", request.http_address),
            is_voter=False,
            incarnation=b"",
        )
        return admin_pb2.AddReplicaResponse(index=await self._consensus.add_member(member))

    async def RemoveReplica(
        self, request: admin_pb2.RemoveReplicaRequest, call: Call
    ) -> admin_pb2.RemoveReplicaResponse:
        index = await self._consensus.remove_member(_parse_replica_id(request.replica_id))
        return admin_pb2.RemoveReplicaResponse(index=index)

    async def ReplaceReplica(
        self, request: admin_pb2.ReplaceReplicaRequest, call: Call
    ) -> admin_pb2.ReplaceReplicaResponse:
        """Let a follower rejoin with a new data directory.

        The leader cannot be replaced, since it has every acknowledged write.
        """
        replica_id = _parse_replica_id(request.replica_id)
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


def _member_to_proto(
    member: RaftMember,
    progress: tuple[int, float],
    *,
    is_leader: bool,
    incarnation_mismatch: bool,
    unreachable_addresses: Mapping[str, str],
) -> admin_pb2.Member:
    return admin_pb2.Member(
        replica_id=member.replica_id,
        address=member.grpc,
        raft_address=member.raft,
        http_address=member.http,
        voter=member.is_voter,
        leader=is_leader,
        match_index=progress[0],
        heard_ms=int(progress[1] * 1000),
        incarnation=member.incarnation.hex(),
        stranger=incarnation_mismatch,
        unreachable_addresses=unreachable_addresses,
    )


def _parse_new_replica_id(text: str) -> str:
    """Require an id that cluster.toml accepts, since the replica could not start otherwise."""
    if not NAME_PATTERN.fullmatch(text) or is_reserved_replica_id(text):
        raise InvalidRequest(
            "replica_id",
            f"{validation.quote(text)} is not a valid replica id",
            "use up to 64 letters, digits, '-' and '_', starting with a letter or digit "
            "(ca, client and client-* are reserved)",
        )
    return text


def _parse_replica_id(text: str) -> str:
    """Accept any id that version 0.1.0 could add, so that such a member can be removed."""
    name = validation.optional_name("replica_id", text)
    if not name or len(name) > REPLICA_ID_CHARACTERS_MAX or not set(name) <= _REPLICA_ID_CHARACTERS:
        raise InvalidRequest(
            "replica_id",
            f"{validation.quote(text)} is not a valid replica id",
            "use up to 64 letters, digits, '-' and '_', as in cluster.toml",
        )
    return name


def _parse_address(field: str, text: str) -> str:
    """Validate a host:port address. Raises InvalidRequest."""
    host, _, port = text.rpartition(":")
    host = host.removeprefix("[").removesuffix("]")
    is_wildcard_allowed = field == "http_address" and is_ip_address(host)
    is_port = _PORT.fullmatch(port) and int(port) <= 65_535
    if not (is_port and (is_wildcard_allowed or is_dialable(host))):
        raise InvalidRequest(
            field, f"{validation.quote(text)} is not a valid address", "use host:port"
        )
    return text

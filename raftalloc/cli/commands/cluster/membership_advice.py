"""Advice on replicas that have yet to be added, or whose addresses do not answer."""

import shlex
from typing import TYPE_CHECKING

from raftalloc.cli.commands.cluster.status_problems import Problem
from raftalloc.cli.replicas.quorum import member_ids

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from raftalloc.api.v1.admin_pb2 import Member, StatusResponse


def find_membership_warnings(responses: Sequence[StatusResponse]) -> Iterator[Problem]:
    """Yield warnings that do not fail `--strict`, because a growing cluster passes through them."""
    leader = _leader_status(responses)
    if leader is None:
        return
    for replica_id, replica in find_unadded(responses).items():
        yield Problem(
            f"{replica_id} is in the configuration, but is not a member",
            f"once it runs: {_add_command(replica_id, replica)}; "
            "if it is retired, delete it from each replica's file and restart that replica",
        )
    for member in leader.replicas:
        if member.learner and member.unreachable_addresses:
            yield describe_unreachable_learner(member.replica_id, member.unreachable_addresses)


def find_unadded(responses: Sequence[StatusResponse]) -> dict[str, Member | None]:
    """Return the non-members that run or are configured."""
    leader = _leader_status(responses)
    if leader is None:
        return {}
    replicas: dict[str, Member | None] = {
        each.replica_id: None for each in responses if each.without_seat
    }
    for response in responses:
        replicas |= {each.replica_id: each for each in response.configured_replicas}
    known = member_ids(leader) | {each.replica_id for each in responses if each.removed}
    return {name: replicas[name] for name in sorted(replicas.keys() - known)}


def describe_unreachable_learner(replica_id: str, addresses: Mapping[str, str]) -> Problem:
    """Name the addresses that keep a learner from being promoted."""
    named = " or ".join(f"{kind} address {address}" for kind, address in sorted(addresses.items()))
    return Problem(
        f"{replica_id} stays a learner, because it does not answer at its {named}",
        "start it and check the firewall; if an address is wrong in the leader's cluster.toml, "
        "correct that file and restart the leader; if it was mistyped in the command, "
        f"run `raftalloc replica remove {replica_id}` and add it again",
    )


def _leader_status(responses: Sequence[StatusResponse]) -> StatusResponse | None:
    leaders = (each for each in responses if each.role == "leader" and each.replicas)
    return max(leaders, key=lambda each: each.term, default=None)


def _add_command(replica_id: str, replica: Member | None) -> str:
    words = ["raftalloc", "replica", "add", replica_id]
    if replica is not None:
        words += ["--raft", replica.raft_address]
        words += ["--grpc", replica.address]
        words += ["--http", replica.http_address]
    return f"`{shlex.join(words)}`"

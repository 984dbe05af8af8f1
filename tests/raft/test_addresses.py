"""Addresses of members that join later."""

from raftalloc.raft.config import check_addresses
from raftalloc.raft.membership import add_learner, parse_address
from raftalloc.runtime.ports import RaftMember


def member(name: str, host: str) -> RaftMember:
    return RaftMember(name, f"{host}:7101", f"{host}:7001", "127.0.0.1:7201", True, b"")


def test_members_on_different_machines_may_share_an_http_address():
    members = add_learner((member("n1", "ra-0.test"),), member("n2", "ra-1.test"))
    assert [each.replica_id for each in members] == ["n1", "n2"]


def test_an_ipv6_member_is_dialled_without_its_brackets():
    address = parse_address(member("n1", "[::1]").raft)
    assert address == ("::1", 7101)
    check_addresses({"n1": address}, has_tls=False)

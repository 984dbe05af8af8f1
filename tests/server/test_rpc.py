"""The RPC table follows the `policy` option of each proto method."""

from unittest.mock import Mock

import pytest
from google.protobuf import descriptor_pb2, descriptor_pool

from raftalloc.api.v1 import options_pb2
from raftalloc.server.embedded import open_embedded
from raftalloc.server.rpc import SERVICES, Route, build_rpc_table

POLICY = {"route": "ROUTE_LOCAL", "permission": "PERMISSION_AUTHENTICATED", "audit": "AUDIT_ADMIN"}


def build_rpcs():
    servicers = {service.name: Mock() for service in SERVICES.values()}
    return {rpc.name: rpc for rpc in build_rpc_table(servicers).values()}


def add_method(monkeypatch, policy):
    """Add the method `example.Admin.Ping` to the API."""
    file = descriptor_pb2.FileDescriptorProto(name="example.proto", package="example")
    file.message_type.add(name="Empty")
    method = file.service.add(name="Admin").method.add(
        name="Ping", input_type=".example.Empty", output_type=".example.Empty"
    )
    if policy is not None:
        method.options.Extensions[options_pb2.policy].CopyFrom(options_pb2.MethodPolicy(**policy))
    added = descriptor_pool.DescriptorPool().AddSerializedFile(file.SerializeToString())
    monkeypatch.setitem(SERVICES, "example.Admin", added.services_by_name["Admin"])


def test_new_method_takes_its_policy_from_the_option(monkeypatch):
    add_method(monkeypatch, POLICY)
    rpc = build_rpcs()["Admin/Ping"]
    assert rpc.route is Route.LOCAL
    assert rpc.permission == "authenticated"
    assert rpc.audit == "admin"


@pytest.mark.parametrize("missing", POLICY)
def test_incomplete_policy_is_rejected(monkeypatch, missing):
    add_method(monkeypatch, {**POLICY, missing: None})
    with pytest.raises(ValueError, match=rf"example\.Admin\.Ping does not declare {missing};"):
        build_rpcs()


def test_permission_without_enforcement_is_rejected(monkeypatch):
    add_method(monkeypatch, {**POLICY, "permission": 99})
    with pytest.raises(ValueError, match="Permission"):
        build_rpcs()


def test_replica_does_not_start_if_a_method_has_no_policy(monkeypatch, run, tmp_path):
    add_method(monkeypatch, None)
    with pytest.raises(ValueError, match="route, permission, audit"):
        run(open_embedded(tmp_path / "data"))


def test_methods_with_idempotency_are_writes_on_the_leader():
    rpcs = build_rpcs().values()
    writes = [rpc for rpc in rpcs if "idempotency" in rpc.request_type.DESCRIPTOR.fields_by_name]
    assert {rpc.route for rpc in writes} == {Route.LEADER}
    assert {rpc.audit for rpc in writes} == {"write", "admin"}


def test_read_routes_and_historical_reads_are_audited_as_reads():
    reads = [
        rpc for rpc in build_rpcs().values() if rpc.route is Route.READ or rpc.supports_history
    ]
    assert {rpc.audit for rpc in reads} == {"read", "disclosure"}


def test_only_status_and_opening_a_call_stream_are_always_available():
    names = [rpc.name for rpc in build_rpcs().values() if rpc.always_available]
    assert names == ["Admin/Status", "Calls/Multiplex"]


def test_high_concurrency_is_declared_only_where_it_is_supported():
    names = [rpc.name for rpc in build_rpcs().values() if rpc.high_concurrency]
    assert {name.partition("/")[0] for name in names} == {"Allocator"}

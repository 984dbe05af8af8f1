"""Tokens, revocation on open streams, the configured roles and per-principal limits."""

import asyncio
from contextlib import aclosing

import pytest

from raftalloc import ResourceManager
from raftalloc.api.v1 import access_pb2, allocator_pb2, events_pb2, types_pb2
from raftalloc.client.client import Client
from raftalloc.client.handles.access import issue_token
from raftalloc.config.options import Roles
from raftalloc.core.access.authority import Authority
from raftalloc.core.access.targets import Target
from raftalloc.core.codec.entries import content_digest, decode_state, encode_state
from raftalloc.core.model.cluster import access
from raftalloc.core.state.access import Access
from raftalloc.errors import (
    Forbidden,
    InvalidRequest,
    Overloaded,
    Rejected,
    Unauthenticated,
    Unavailable,
)
from raftalloc.server.auth.policy import AccessPolicy
from raftalloc.server.validation import token_digest
from tests.core.support.harness import Harness
from tests.server.auth.support import HOUR_MS, TokenTransport, request, run
from tests.server.support.calls import call_rpc

WATCH = "/raftalloc.api.v1.Events/Watch"


def watch(transport):
    return aclosing(transport.stream(WATCH, events_pb2.WatchRequest(), events_pb2.WatchResponse))


async def set_limits(harness, **limits):
    message = access_pb2.PrincipalLimits(principal="alice", **limits)
    await harness.admin.access.set_principal_limits(
        access_pb2.SetPrincipalLimitsRequest(limits=message)
    )


@pytest.mark.slow
def test_token_works_until_it_expires_and_is_stored_only_as_a_digest():
    async def scenario(harness):
        token = await issue_token(harness.admin, "alice", 500)
        alice = Client(transport=TokenTransport(harness.replica.transport, token.secret))
        identity = await alice.access.who_am_i()
        assert (identity.principal, identity.authenticated_by) == ("alice", "token")
        assert not identity.grants, "a token must not get the default role"
        blocks = await harness.admin.events.read_blocks(events_pb2.ReadBlocksRequest())
        assert token.secret.encode() not in blocks.SerializeToString()
        assert token.secret not in repr(token)
        assert token_digest(token.secret) not in str(
            await harness.admin.events.read(events_pb2.ReadRequest())
        )
        await asyncio.sleep(0.6)
        with pytest.raises(Unauthenticated):
            await alice.access.who_am_i()
        assert not (await harness.admin.access.list_access()).tokens

    run(scenario)


def test_only_a_manager_of_access_reads_the_grants_of_another_principal():
    async def scenario(harness):
        role = access_pb2.Role(name="keys", permissions=["manage-access"])
        await harness.admin.access.set_role(access_pb2.SetRoleRequest(role=role))
        await harness.bind("ci", "agent")
        await harness.bind("alice", "operator")
        token = await issue_token(harness.admin, "alice", HOUR_MS)
        alice = Client(transport=TokenTransport(harness.replica.transport, token.secret))
        question = access_pb2.WhoAmIRequest(principal="ci")
        with pytest.raises(Forbidden):
            await alice.access.who_am_i(question)
        await harness.bind("alice", "keys")
        (grant,) = (await alice.access.who_am_i(question)).grants
        assert (grant.binding.principal, grant.binding.role) == ("ci", "agent")

    run(scenario)


@pytest.mark.parametrize(
    "header", ["", "Bearer", "Bearer wrong", "Basic YTpi", "Bearer " + "x" * 9000]
)
def test_bad_token_never_falls_back_to_the_connection(header):
    async def scenario(harness):
        with pytest.raises(Unauthenticated):
            await call_rpc(
                harness.replica.transport,
                "Access/WhoAmI",
                access_pb2.WhoAmIRequest(),
                authorization=header,
            )

    run(scenario)


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ("revoke", Unauthenticated),
        ("remove", Unauthenticated),
        ("unbind", Forbidden),
        ("narrow", Unavailable),
    ],
)
def test_open_stream_sends_nothing_after_it_loses_its_rights(change, error):
    async def scenario(harness):
        await harness.bind("alice", "viewer")
        token = await issue_token(harness.admin, "alice", HOUR_MS)
        async with watch(TokenTransport(harness.replica.transport, token.secret)) as stream:
            await anext(stream)
            if change == "revoke":
                revocation = access_pb2.RevokeTokenRequest(token_id=token.id)
                await harness.admin.access.revoke_token(revocation)
            else:
                unbind = access_pb2.UnbindRequest(principal="alice", keep_tokens=change != "remove")
                await harness.admin.access.unbind(unbind)
            if change == "narrow":
                await harness.bind("alice", "viewer", quota="red")
            with pytest.raises(error):
                await anext(stream)

    run(scenario)


def test_token_is_never_silently_ignored(tmp_path):
    with pytest.raises(InvalidRequest, match="token"):
        Client(transport=object(), token="x" * 32)
    with pytest.raises(InvalidRequest, match="token"):
        asyncio.run(ResourceManager(data_dir=str(tmp_path), token="x" * 32).initialize())


def permissions(roles, principal, tables=None):
    grants = AccessPolicy(roles).grants(tables or Access(), principal)
    return {permission for grant in grants for permission in grant.permissions}


def test_default_role_and_configured_lists_apply():
    withheld = {access.NON_PREEMPTIBLE, access.TERMINATE, access.AUDIT, access.MANAGE_ACCESS}
    withheld.add(access.CALL)  # `allocate` implies it.
    assert permissions(Roles(), "bob") == set()
    assert permissions(Roles(default="legacy"), "bob") == set(access.PERMISSIONS) - withheld
    assert permissions(Roles(), "local") == set(access.PERMISSIONS)
    for listed in ("alice, bob", "*"):
        assert access.NON_PREEMPTIBLE in permissions(
            Roles(default="agent", non_preemptible=listed), "bob"
        )
    assert access.NON_PREEMPTIBLE not in permissions(Roles(non_preemptible="bob"), "local")
    assert permissions(Roles(default="none", non_preemptible="*"), "bob") == set()
    assert permissions(Roles(default="none", admin="bob"), "bob") == set(access.PERMISSIONS)
    closed = Access()
    closed.default_role = access.NO_ROLE
    assert permissions(Roles(default="legacy"), "bob", closed) == set()


def test_default_role_cannot_book_a_standing_reservation():
    state = Harness().state
    grants = AccessPolicy(Roles(default="agent")).grants(state.access, "bob")
    authority = Authority("bob", access.RESERVE, grants)
    assert authority.is_denied(state, access.NON_PREEMPTIBLE, Target("agent_type", "default"))


def test_limits_stop_one_principal_and_no_other():
    async def scenario(harness):
        await harness.add_node("n1", cpu=1_000)
        await harness.admin.allocator.allocate(request("a"))
        await set_limits(harness, sessions=1, keys=2, pending=1, watchers=1)
        for principal in ("alice", "bob"):
            await harness.bind(principal, "agent")
            transport, codes = await harness.transport(principal), []
            for _ in range(2):
                try:
                    await call_rpc(
                        transport, "Allocator/OpenSession", allocator_pb2.OpenSessionRequest()
                    )
                except Rejected as error:
                    codes.append((error.code, error.field))
            for key in "123":
                keyed = request("a", wait_ms=HOUR_MS, idempotency=types_pb2.Idempotency(key=key))
                if rejected := (
                    await call_rpc(transport, "Allocator/Allocate", keyed)
                ).rejected.code:
                    codes.append((rejected, key))
            async with watch(transport) as first, watch(transport) as second:
                await anext(first)
                try:
                    await anext(second)
                except Overloaded:
                    codes.append(("PRINCIPAL_LIMIT", "watchers"))
            async with watch(transport) as later:
                await anext(later)
            expected = ["session", "2", "3", "watchers"] if principal == "alice" else []
            assert codes == [("PRINCIPAL_LIMIT", each) for each in expected]

    run(scenario)


def test_flood_from_one_principal_is_shed_with_a_retry_delay():
    async def scenario(harness):
        await set_limits(harness, calls_per_second=1)
        flood, other = await harness.transport("alice"), await harness.transport("bob")
        calls = [
            call_rpc(t, "Access/WhoAmI", access_pb2.WhoAmIRequest()) for t in (flood, other) * 20
        ]
        results = await asyncio.gather(*calls, return_exceptions=True)
        shed = [each for each in results if isinstance(each, Overloaded)]
        assert len(shed) >= 15
        assert all(0 < each.retry_after <= 1 and "alice" in str(each) for each in shed)

    run(scenario)


def test_snapshot_restores_bindings_credentials_and_counts():
    async def scenario(harness):
        await harness.add_node("n1", cpu=1_000)
        await set_limits(harness, keys=5)
        alice = await harness.as_principal("alice", "agent", quota="a")
        for key in "12":
            keyed = request("a", wait_ms=HOUR_MS, idempotency=types_pb2.Idempotency(key=key))
            await alice.allocator.allocate(keyed)
        await harness.bind("gone", "viewer")
        await harness.admin.access.unbind(access_pb2.UnbindRequest(principal="gone"))
        revocation = access_pb2.RevokeCertificateRequest(serial="00:1F")
        await harness.admin.access.revoke_certificate(revocation)
        state = harness.replica._replica._engine.state
        restored = decode_state(encode_state(state))
        assert vars(restored.access) == vars(state.access)
        assert restored.access.bindings["gone"] == ()
        assert list(restored.access.revoked) == ["1f"]
        assert restored.sessions.key_counts == state.sessions.key_counts
        assert restored.queue.principal_counts == {"alice": 1}
        assert content_digest(restored) == content_digest(state)

    run(scenario)

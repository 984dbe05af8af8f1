"""A binding confines writes to its quota subtree, pool and priority ceiling."""

from contextlib import nullcontext, suppress

import pytest

from raftalloc.api.v1 import (
    access_pb2,
    allocator_pb2,
    fleet_pb2,
    pools_pb2,
    queue_pb2,
    quotas_pb2,
    reservations_pb2,
    throttle_pb2,
    types_pb2,
)
from raftalloc.client.model.rate_limits import build_set_rate_limit_request
from raftalloc.core.throttle import agent_buckets
from raftalloc.errors import Forbidden, InvalidRequest, Rejected
from tests.server.auth.support import HOUR_MS, request, run, two_tenants
from tests.server.support.calls import call_rpc

CRITICAL, HIGH, LOW = types_pb2.PRIORITY_CRITICAL, types_pb2.PRIORITY_HIGH, types_pb2.PRIORITY_LOW


async def two_teams(harness):
    await harness.add_node("n1", cpu=1_000_000)
    for name, parent in (("red", ""), ("red.etl", "red"), ("blue", "")):
        await harness.add_quota(name, parent)


def reserve(agent_type, **fields):
    return reservations_pb2.ReserveRequest(
        workflow_id="w", agent_type=agent_type, resources={"cpu": 1}, duration_ms=HOUR_MS, **fields
    )


@pytest.mark.parametrize(
    ("denied", "field"),
    [
        (request("blue"), "agent_type"),
        (request("blue", agent_id="red_7"), "agent_type"),
        (request("unconfigured"), "agent_type"),
        (request("root"), "agent_type"),
        (request("red", priority=CRITICAL), "priority"),
        (request("red", non_preemptible=True), "non_preemptible"),
    ],
)
def test_every_way_to_allocate_is_confined(denied, field):
    async def scenario(harness):
        await two_teams(harness)
        alice = await harness.as_principal("alice", "agent", quota="red")
        good = request("red.etl", priority=HIGH)
        assert (await alice.allocator.allocate(good)).granted.allocations[0].principal == "alice"
        with pytest.raises(Forbidden, match=f"^{field}: "):
            await alice.allocator.allocate(denied)
        transport = await harness.transport("alice")
        for rows in (2, 200):  # Row by row, and columnar.
            batch = allocator_pb2.AllocateBatchRequest(requests=[good] * rows + [denied])
            with pytest.raises(Forbidden, match=rf"^requests\[{rows}\]\.{field}: "):
                await call_rpc(transport, "Allocator/AllocateBatch", batch)
            columns = allocator_pb2.ApplyRequest(forms=[good, denied], form=[1] * rows + [2])
            (failed,) = (await call_rpc(transport, "Allocator/Apply", columns)).others
            assert (failed.row, failed.failure.error) == (rows, "Forbidden")

        async def stream():
            yield denied

        path = "/raftalloc.api.v1.Allocator/AllocateStream"
        with pytest.raises(Forbidden, match=f"^{field}: "):
            await anext(transport.duplex(path, stream(), allocator_pb2.AllocateResponse))
        listed = await harness.admin.allocator.list(allocator_pb2.ListRequest(page_size=1_000))
        assert {(each.agent_type, each.priority) for each in listed.allocations} == {
            ("red.etl", HIGH)
        }

    run(scenario)


def test_guessed_id_ends_nothing_and_names_no_owner():
    async def scenario(harness):
        await two_teams(harness)
        red, blue = [await harness.as_principal(t, "agent", quota=t) for t in ("red", "blue")]
        (held,) = (await blue.allocator.allocate(request("blue"))).granted.allocations
        key = {"allocation_id": held.id, "fencing_token": held.fencing_token}
        for call, message in (
            (red.allocator.release, allocator_pb2.ReleaseRequest(agent_id=held.agent_id, **key)),
            (red.allocator.renew, allocator_pb2.RenewRequest(agent_id=held.agent_id, **key)),
        ):
            with pytest.raises(Rejected) as caught:
                await call(message)
            assert caught.value.code == "WRONG_OWNER"
            assert "blue" not in caught.value.message + caught.value.remedy
        assert (await blue.allocator.list(allocator_pb2.ListRequest())).allocations == [held]

    run(scenario)


def test_ceiling_applies_only_within_its_own_binding():
    async def scenario(harness):
        await two_teams(harness)
        await harness.bind("alice", "agent", quota="red", max_priority=CRITICAL)
        alice = await harness.as_principal("alice", "agent", quota="blue", max_priority=LOW)
        await alice.allocator.allocate(request("red", priority=CRITICAL))
        with pytest.raises(Forbidden, match="at most LOW"):
            await alice.allocator.allocate(request("blue"))
        with pytest.raises(Forbidden, match="at most LOW"):
            await alice.reservations.reserve(reserve("blue", earliest=True))

    run(scenario)


def test_moved_quota_takes_its_permissions_from_its_new_parent():
    async def scenario(harness):
        await two_teams(harness)
        alice = await harness.as_principal("alice", "agent", quota="red")
        (held,) = (await alice.allocator.allocate(request("red.etl"))).granted.allocations
        await harness.add_quota("red.etl", "blue")
        key = {"allocation_id": held.id, "fencing_token": held.fencing_token}
        key["agent_id"] = held.agent_id
        with pytest.raises(Forbidden):
            await alice.allocator.allocate(request("red.etl"))
        with pytest.raises(Forbidden):
            await alice.allocator.resize(allocator_pb2.ResizeRequest(resources={"cpu": 9}, **key))
        await alice.allocator.release(allocator_pb2.ReleaseRequest(**key))

    run(scenario)


def test_quota_admin_changes_only_the_quotas_below_its_own():
    async def scenario(harness):
        await two_teams(harness)
        lead = await harness.as_principal("lead", "quota-admin", quota="red")

        def set_quota(name, parent):
            return lead.quotas.set_quota(quotas_pb2.SetQuotaRequest(agent_type=name, parent=parent))

        def apply(*pairs):
            definitions = [quotas_pb2.QuotaNode(name=n, parent=p) for n, p in pairs]
            return lead.quotas.apply_quotas(quotas_pb2.ApplyQuotasRequest(nodes=definitions))

        await set_quota("red.ml", "red")
        await apply(("red.a", "red"), ("red.b", "red.a"))
        for name, parent in (("red", ""), ("blue", "red"), ("red.ml", "blue"), ("new", "")):
            with pytest.raises(Forbidden):
                await set_quota(name, parent)
            with pytest.raises(Forbidden):
                await apply((name, parent))
        with pytest.raises(Forbidden):
            await apply(("x", "blue"), ("y", "x"))
        for name in ("red", "blue"):
            with pytest.raises(Forbidden):
                await lead.quotas.delete_quota(quotas_pb2.DeleteQuotaRequest(agent_type=name))
        limit = build_set_rate_limit_request
        await lead.throttle.set_limit(limit("api", requests="5/s", quota="red.ml"))
        for scope in ({}, {"quota": "red"}, {"quota": "blue"}, {"agent_id": "a"}):
            with pytest.raises(Forbidden):
                await lead.throttle.set_limit(limit("api", requests="5/s", **scope))

    run(scenario)


def test_pool_binding_confines_nodes_and_requests():
    async def scenario(harness):
        await harness.add_node("g1", pool="gpu")
        await harness.add_node("c1", pool="cpu")
        operator = await harness.as_principal("ops", "operator", pool="gpu")

        def register(node_id, pool):
            return operator.fleet.register_node(
                fleet_pb2.RegisterNodeRequest(
                    node_id=node_id, capacity={"cpu": 1}, attributes={"pool": pool}
                )
            )

        await register("g2", "gpu")
        await operator.fleet.cordon(fleet_pb2.CordonRequest(node_id="g2"))
        await operator.allocator.allocate(request("any", terms=types_pb2.Terms(pool="gpu")))
        other = await harness.admin.allocator.allocate(
            request("x", terms=types_pb2.Terms(pool="cpu"))
        )
        other_id = other.granted.allocations[0].id
        for denied in (
            lambda: register("c2", "cpu"),
            lambda: register("c1", "gpu"),
            lambda: operator.fleet.cordon(fleet_pb2.CordonRequest(node_id="c1", gpu="0")),
            lambda: operator.fleet.uncordon(fleet_pb2.UncordonRequest(node_id="c1", gpu="0")),
            lambda: operator.fleet.drain(fleet_pb2.DrainRequest(node_id="c1")),
            lambda: operator.fleet.heartbeat(fleet_pb2.HeartbeatRequest(node_ids=["c1"])),
            lambda: operator.pools.move_nodes(
                pools_pb2.MoveNodesRequest(node_ids=["c1"], pool="gpu")
            ),
            lambda: operator.pools.move_nodes(
                pools_pb2.MoveNodesRequest(node_ids=["g1"], pool="cpu")
            ),
            lambda: operator.allocator.allocate(request("any")),
            lambda: operator.allocator.migrate(
                allocator_pb2.MigrateRequest(allocation_id=other_id)
            ),
        ):
            with pytest.raises(Forbidden, match="only for pool gpu"):
                await denied()
        nodes = await operator.fleet.list_nodes(fleet_pb2.ListNodesRequest())
        assert [each.node_id for each in nodes.nodes] == ["g1", "g2"]
        listed = await operator.allocator.list(allocator_pb2.ListRequest())
        assert [each.node_id for each in listed.allocations] == ["g1"]

    run(scenario)


@pytest.mark.parametrize(
    ("role", "allowed"),
    [("agent", [("own", HIGH)]), ("operator", [("own", HIGH), ("own", CRITICAL), ("red", HIGH)])],
)
def test_priority_change_needs_the_ceiling_and_the_request(role, allowed):
    async def scenario(harness):
        await two_teams(harness)
        await harness.admin.allocator.allocate(request("blue", 1_000_000))
        caller = await harness.as_principal("alice", role, quota="red")
        ids = {"unissued": 1 << 40}
        for name, client in (("own", caller), ("red", harness.admin), ("blue", harness.admin)):
            waiting = request("blue" if name == "blue" else "red", wait_ms=HOUR_MS)
            ids[name] = (await client.allocator.allocate(waiting)).queued.request_id
        accepted = []
        for name, priority in (
            ("own", HIGH),
            ("own", CRITICAL),
            *((each, HIGH) for each in ("red", "blue", "unissued")),
        ):
            message = queue_pb2.PrioritizeRequest(request_id=ids[name], priority=priority)
            with suppress(Forbidden):
                await caller.queue.prioritize(message)
                accepted.append((name, priority))
        assert accepted == allowed

    run(scenario)


def test_operator_ends_any_work_in_its_subtree_and_none_outside():
    async def scenario(harness):
        await two_teams(harness)
        operator = await harness.as_principal("ops", "operator", quota="red")
        ids = {}
        for team in ("red", "blue"):
            granted = await harness.admin.allocator.allocate(request(team, 400_000))
            queued = await harness.admin.allocator.allocate(request(team, 900_000, wait_ms=HOUR_MS))
            booked = await harness.admin.reservations.reserve(reserve(team, on_trigger="go"))
            ids[team] = [granted.granted.allocations[0].id, queued.queued.request_id]
            ids[team].append(booked.reservation.id)

        def terminate(subject_id):
            message = allocator_pb2.TerminateRequest(allocation_id=subject_id, reason="stuck")
            return operator.allocator.terminate(message)

        for subject_id in (*ids["blue"], 1 << 40):
            with pytest.raises(Forbidden):
                await terminate(subject_id)
        for subject_id in ids["red"]:
            await terminate(subject_id)
        left = (await harness.admin.allocator.list(allocator_pb2.ListRequest())).allocations
        booked = (await harness.admin.reservations.list()).reservations
        assert [each.id for each in (*left, *booked)] == ids["blue"]

    run(scenario)


def test_tenants_share_neither_triggers_nor_idempotency_keys_nor_rate_limits():
    async def scenario(harness):
        await two_teams(harness)
        await harness.admin.throttle.set_limit(build_set_rate_limit_request("api", requests="9/s"))
        clients = {t: await harness.as_principal(t, "agent", quota=t) for t in ("red", "blue")}
        for team, client in clients.items():
            keyed = request(team, idempotency=types_pb2.Idempotency(key="job-1"))
            first, retry = [await client.allocator.allocate(keyed) for _ in range(2)]
            assert first.granted.allocations[0].agent_type == team
            assert retry.replayed
            await client.reservations.reserve(reserve(team, on_trigger="go"))
        for client in clients.values():
            fired = await client.reservations.trigger(reservations_pb2.TriggerRequest(name="go"))
            assert fired.fired_count == 1
        with pytest.raises(Forbidden, match="shared_with"):
            await clients["red"].reservations.reserve(
                reserve("red", earliest=True, shared_with=["blue"])
            )
        caller = throttle_pb2.ThrottleCaller(name="api", agent_id="a", agent_type="blue")
        with pytest.raises(Forbidden, match=r"caller\.agent_type"):
            await clients["red"].throttle.acquire(throttle_pb2.AcquireRequest(caller=caller))

    run(scenario)


def test_last_administrator_stays_and_a_bound_role_cannot_be_deleted():
    async def scenario(harness):
        def unbind(client, principal):
            return client.access.unbind(access_pb2.UnbindRequest(principal=principal))

        await harness.bind("lead", "admin", quota="red")
        with pytest.raises(Rejected) as caught:
            await unbind(harness.admin, "local")
        assert caught.value.code == "LAST_ADMIN"
        role = access_pb2.Role(name="drainer", permissions=["manage_nodes", "VIEW"])
        await harness.admin.access.set_role(access_pb2.SetRoleRequest(role=role))
        drainer = await harness.as_principal("d", "drainer")
        assert (await drainer.access.who_am_i()).grants[0].permissions == ["view", "manage-nodes"]
        with pytest.raises(Rejected) as caught:
            await harness.admin.access.delete_role(access_pb2.DeleteRoleRequest(name="drainer"))
        assert caught.value.code == "ROLE_IN_USE"
        root = await harness.as_principal("root", "admin")
        await unbind(root, "local")
        with pytest.raises(Forbidden):  # It does not fall back to the default role.
            await harness.admin.usage.utilization()
        with pytest.raises(Rejected, match="last administrator"):
            await unbind(root, "root")

    run(scenario)


@pytest.mark.parametrize(
    ("question", "allowed"),
    [
        ({"permission": "allocate"}, True),
        ({"permission": "allocate", "quota": "red.etl", "priority": HIGH}, True),
        ({"permission": "allocate", "quota": "blue"}, False),
        ({"permission": "allocate", "priority": CRITICAL}, False),
        ({"permission": "manage-quotas"}, True),
        ({"permission": "manage-quotas", "quota": "red"}, False),
        ({"permission": "manage-quotas", "quota": "red.etl"}, True),
        ({"permission": "backup"}, False),
    ],
)
def test_can_i_agrees_with_the_real_call(question, allowed):
    async def scenario(harness):
        await two_teams(harness)
        await harness.bind("alice", "quota-admin", quota="red")
        alice = await harness.as_principal("alice", "agent", quota="red")
        response = await alice.access.can_i(access_pb2.CanIRequest(**question))
        assert (response.allowed, bool(response.reason)) == (allowed, True)

    run(scenario)


@pytest.mark.parametrize(
    ("scope", "allowed"),
    [
        ({}, True),
        ({"pool": "lab"}, True),
        ({"quota": "red"}, False),
        ({"quota": "red", "pool": "lab"}, False),
    ],
)
def test_can_i_agrees_with_a_drain(scope, allowed):
    async def scenario(harness):
        await two_teams(harness)
        await harness.add_node("box", pool="lab")
        alice = await harness.as_principal("alice", "operator", **scope)
        for permission in ("register-nodes", "manage-nodes", "manage-pools"):
            for pool in ("", "lab"):
                question = access_pb2.CanIRequest(permission=permission, pool=pool)
                assert (await alice.access.can_i(question)).allowed == allowed
        with nullcontext() if allowed else pytest.raises(Forbidden):
            await alice.fleet.drain(fleet_pb2.DrainRequest(node_id="box"))
        # The permission also lets it migrate the work of its quota.
        question = access_pb2.CanIRequest(permission="manage-nodes", quota="red")
        assert (await alice.access.can_i(question)).allowed

    run(scenario)


def test_bad_input_names_its_field():
    pb = access_pb2
    token = {"principal": "a", "token": "x" * 32, "ttl_ms": 1}
    cases = [
        ("Bind", pb.BindRequest(binding=pb.Binding(role="agent")), "principal"),
        ("Bind", pb.BindRequest(binding=pb.Binding(principal="a b", role="agent")), "principal"),
        ("Bind", pb.BindRequest(binding=pb.Binding(principal="a", role="x", quota="\n")), "quota"),
        ("SetRole", pb.SetRoleRequest(role=pb.Role(name="Admin", permissions=["view"])), "name"),
        ("SetRole", pb.SetRoleRequest(role=pb.Role(name="r")), "permissions"),
        ("SetRole", pb.SetRoleRequest(role=pb.Role(name="r", permissions=["veiw"])), "permissions"),
        ("IssueToken", pb.IssueTokenRequest(**token | {"token": "short"}), "token"),
        ("IssueToken", pb.IssueTokenRequest(**token | {"token": "x y" * 20}), "token"),
        ("IssueToken", pb.IssueTokenRequest(**token | {"ttl_ms": 1 << 40}), "ttl_ms"),
        ("RevokeCertificate", pb.RevokeCertificateRequest(serial="alice"), "serial"),
        (
            "SetPrincipalLimits",
            pb.SetPrincipalLimitsRequest(limits=pb.PrincipalLimits(principal="a", keys=-1)),
            "keys",
        ),
    ]

    async def scenario(harness):
        for name, message, field in cases:
            with pytest.raises(InvalidRequest) as caught:
                await call_rpc(harness.replica.transport, f"Access/{name}", message)
            assert (caught.value.field, bool(caught.value.remedy)) == (field, True)
        assert len((await harness.admin.access.list_access()).bindings) == 1

    run(scenario)


def test_full_bucket_table_names_its_largest_limit_only_to_those_who_see_it(monkeypatch):
    monkeypatch.setattr(agent_buckets, "AGENT_BUCKETS_MAX", 6)

    async def fill(harness, client, quota):
        limit = build_set_rate_limit_request("crm", requests="1/day", quota=quota, each_agent=True)
        await harness.admin.throttle.set_limit(limit)
        for agent_id in "abcdef":
            caller = {"name": "crm", "agent_id": agent_id, "agent_type": quota}
            await client.throttle.acquire(throttle_pb2.AcquireRequest(caller=caller))

    async def scenario(harness):
        risk, trading = await two_tenants(harness)
        with pytest.raises(Rejected, match=r"quota risk\) has the most, 5"):
            await fill(harness, risk, "risk")
        with pytest.raises(Rejected, match="has buckets for") as raised:
            await fill(harness, trading, "trading")
        assert "risk" not in str(raised.value)

    run(scenario)


def test_tenant_limits_each_agent_below_its_quota_but_cannot_lift_a_higher_limit():
    async def scenario(harness):
        risk, trading = await two_tenants(harness)
        await harness.add_quota("desk", "risk")

        def set_limit(client, quota, rate, nested=None):
            request = build_set_rate_limit_request(
                "crm", requests=rate, quota=quota, each_agent=True, nested=nested
            )
            return client.throttle.set_limit(request)

        await set_limit(harness.admin, "risk", "1/day")
        await set_limit(risk, "desk", "9/day")
        with pytest.raises(Forbidden, match="nested"):
            await set_limit(risk, "desk", "9/day", nested=False)
        assert (await set_limit(harness.admin, "desk", "8/day")).status.limit.nested
        for client, quota in ((risk, "risk"), (risk, "root"), (trading, "desk")):
            with pytest.raises(Forbidden):
                await set_limit(client, quota, "9/day")
        call = throttle_pb2.AcquireRequest(
            caller={"name": "crm", "agent_id": "a", "agent_type": "desk"}
        )
        assert [(await risk.throttle.acquire(call)).granted for _ in range(2)] == [True, False]
        assert not (await trading.throttle.list_limits()).limits

    run(scenario)

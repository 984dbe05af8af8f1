"""A lease over HTTP, from its request to its end."""

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftalloc.client.stubs.allocator import AllocatorService
from raftalloc.errors import Unavailable
from raftalloc.integrations.proxy.leases import lifecycle
from tests.integrations.llm.support import eventually

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def test_a_grant_is_renewed_read_and_released(tenant):
    grant = tenant.acquire()
    assert (grant.status, grant.headers["location"]) == (201, f"/-/allocations/{grant['id']}")
    assert grant == {
        "id": grant["id"], "state": "granted", "agent": f"{tenant.name}-http", "quota": tenant.name,
        "resources": {tenant.kind: 2}, "fencing_token": grant["fencing_token"], "node": None, "cards": [],
        "suppliers": {tenant.kind: tenant.name}, "renew_in": 10, "expires_in": 30, "ends_in": None,
        "environment": grant["environment"],
    }  # fmt: skip
    assert tenant.renew(grant) == grant
    assert tenant.read(grant) | {"renew_in": 10, "expires_in": 30} == grant
    assert [tenant.release(grant), tenant.release(grant)] == [204, 204]
    ended = [tenant.renew(grant), tenant.read(grant)]
    assert [(each.status, each.code) for each in ended] == [(410, "RELEASED")] * 2


def test_a_refusal_names_the_holder_and_a_remedy_that_works(tenant):
    tenant.acquire()
    refused = tenant.acquire()
    assert refused.status == 409
    assert f"{tenant.name}-http" in refused["error"]["message"]
    assert '"wait": "10m"' in refused["error"]["remedy"]
    assert tenant.acquire(wait="10m").status == 202


def test_a_waiter_keeps_its_id_and_its_poll_returns_at_the_grant(tenant):
    holder = tenant.acquire()
    waiter = tenant.acquire(wait="10m")
    assert (waiter.status, waiter["state"], waiter["renew_in"]) == (202, "waiting", 0)
    with ThreadPoolExecutor() as pool:
        poll = pool.submit(tenant.renew, waiter)
        time.sleep(0.2)
        tenant.release(holder)
        grant = poll.result()
    assert (grant.status, grant["id"], grant["expires_in"]) == (200, waiter["id"], 30)
    assert grant["fencing_token"] > holder["fencing_token"]


def test_a_place_lasts_only_while_it_is_renewed(tenant):
    tenant.acquire()
    silent, polling = (tenant.acquire(wait="10m", lease="3s") for _ in range(2))
    for _ in range(4):  # Each lasts a second.
        assert tenant.renew(polling).status == 202
        tenant.read(silent)
    assert tenant.read(silent).code == "LEASE_EXPIRED"


def test_reads_do_not_keep_a_grant(tenant):
    grant = tenant.acquire(lease="500ms")
    eventually(lambda: tenant.read(grant).status, 410)
    assert tenant.renew(grant).code == "LEASE_EXPIRED"


def test_a_wait_that_times_out_has_ended(tenant):
    tenant.acquire()
    assert tenant.renew(tenant.acquire(wait="1s")).code == "DEADLINE"


@pytest.mark.parametrize("is_granted_meanwhile", [False, True])
def test_a_delete_ends_a_waiter_also_in_a_race_with_its_grant(
    tenant, monkeypatch, is_granted_meanwhile
):
    holder = tenant.acquire()
    waiter = tenant.acquire(wait="10m")
    withdraw = lifecycle.withdraw

    async def grant_first(client, *arguments):
        await lifecycle.release(client, holder["id"])
        return await withdraw(client, *arguments)

    if is_granted_meanwhile:
        monkeypatch.setattr(lifecycle, "withdraw", grant_first)
    assert tenant.release(waiter) == 204
    assert tenant.read(waiter).code == ("RELEASED" if is_granted_meanwhile else "CANCELLED")


def test_a_key_returns_the_same_request_until_it_has_ended(tenant):
    holder = tenant.acquire(key="first")
    assert tenant.acquire(key="first") == holder
    waiter = tenant.acquire(key="second", wait="10m")
    assert waiter["position"] == 1
    assert tenant.acquire(key="second", wait="10m") == waiter
    tenant.release(holder)
    repeated = tenant.acquire(key="second", wait="10m")
    assert (repeated.status, repeated["id"]) == (201, waiter["id"])
    ended = tenant.acquire(key="first")
    assert (ended.status, ended.code) == (410, "RELEASED")
    assert "new Idempotency-Key" in ended["error"]["remedy"]
    assert tenant.acquire(1, key="second").status == 409
    assert tenant.load() == (1, 0)


def test_a_repeated_key_starts_the_lease_that_its_reply_states(tenant, manager):
    grant = tenant.acquire(key="k")
    (before,) = manager.allocations_of(grant["agent"], keep_alive=False)
    time.sleep(0.01)
    assert tenant.acquire(key="k")["expires_in"] == 30
    (after,) = manager.allocations_of(grant["agent"], keep_alive=False)
    assert after.expires_at > before.expires_at


def test_a_principal_that_is_bound_to_a_pool_can_name_it(new_tenant, manager):
    manager.create_pool("lab")
    manager.register_node("bench", {"cpu": 1}, attributes={"pool": "lab"})
    tenant = new_tenant(pool="lab")
    assert tenant.acquire(resources={"cpu": 1}).status == 403
    assert tenant.acquire(resources={"cpu": 1}, pool="lab")["node"] == "bench"


def test_a_drain_gives_its_deadline_and_no_replacement(tenant, manager):
    grant = tenant.acquire()
    manager.register_node(f"{tenant.name}-spare", {tenant.kind: 2}, provider=True)
    manager.drain(tenant.name, deadline="+10m")
    for reply in tenant.renew(grant), tenant.read(grant):
        assert (reply.status, reply["state"], reply["reason"]) == (200, "ending", "DRAINED")
        assert 500 < reply["ends_in"] <= 600
    assert [each.id for each in manager.allocations_of(grant["agent"])] == [grant["id"]]
    manager.uncordon(tenant.name)
    assert tenant.renew(grant) == grant


def test_a_preemption_gives_its_grace_period(tenant, manager):
    manager.set_queue(preemption="lower_priority", min_run=0)
    grant = tenant.acquire(priority="low")
    urgent = tenant.acquire(priority="high", wait="10m")
    eventually(lambda: tenant.renew(grant).get("reason"), "PREEMPTED")
    assert 0 < tenant.read(grant)["ends_in"] <= 30
    tenant.release(grant)
    assert tenant.renew(urgent).status == 200


def test_an_operators_reason_reaches_the_holder(tenant, manager):
    grant = tenant.acquire()
    manager.terminate(grant["id"], reason="disk swap", grace="5m")
    for reply in tenant.renew(grant), tenant.read(grant):
        assert (reply["reason"], "(disk swap)" in reply["message"]) == ("TERMINATED", True)
    tenant.release(grant)
    grant = tenant.acquire()
    manager.terminate(grant["id"], reason="at once")
    assert "(at once)" in tenant.renew(grant)["error"]["message"]


def test_a_holder_that_renews_when_told_sees_the_end_of_its_duration(tenant):
    reply = tenant.acquire(duration="4s")
    assert reply["state"] == "granted"
    while reply["state"] == "granted":
        time.sleep(reply["renew_in"])
        reply = tenant.renew(reply)
    assert (reply["reason"], reply["ends_in"] <= 0.8) == ("DURATION_ENDED", True)


def test_all_fields_reach_the_cluster(tenant, manager):
    for zone, cards in ("us", ["A100"]), ("eu", ["T4", "A100"]):
        attributes = {"zone": zone, "gpu.indices": "2,3"}
        manager.register_node(zone, {"memory": 16}, devices=cards, attributes=attributes)
    grant = tenant.acquire(
        resources={"gpu": 1, "memory": "512Mi"}, gpu_models=["A100"], constraints=["zone=eu"], agent="job",
        quota=tenant.name, workflow="w", priority="HIGH", duration="1h", lease="1m", reservation=None,
    )  # fmt: skip
    assert (grant["node"], grant["resources"]) == ("eu", {"gpu": 1, "memory": 0.5})
    assert grant["cards"] == [{"index": "3", "uuid": None, "model": "A100"}]
    assert (grant["expires_in"], grant["ends_in"]) == (60, 3600)
    (allocation,) = manager.allocations_of("job", keep_alive=False)
    assert (allocation.workflow_id, allocation.priority.name) == ("w", "HIGH")


def test_a_gpu_lease_outlasts_its_nodes_move_to_another_teams_pool(tenant, new_tenant, manager):
    node = f"{tenant.name}-gpu"
    manager.register_node(node, {}, devices=["H100"])
    grant = tenant.acquire(resources={"gpu": 1}, gpu_models=["H100"])
    manager.create_pool(node, dedicated_to=[new_tenant().name])
    manager.move_nodes([node], to=node)
    hidden = grant["environment"] | {"CUDA_VISIBLE_DEVICES": "", "RAFTALLOC_GPU_INDICES": ""}
    assert tenant.renew(grant) == grant | {"cards": [], "environment": hidden}
    assert tenant.read(grant).status == 200


def test_a_reservation_is_a_name_or_an_id_in_either_form(tenant, manager):
    reservation = manager.reserve_resources(
        "w", "now", "1h", {tenant.kind: 2}, name="nightly", agent_type=tenant.name
    )
    for value in "nightly", reservation.id, str(reservation.id):
        grant = tenant.renew(tenant.acquire(reservation=value, wait="1m"))
        assert grant.status == 200
        tenant.release(grant)
    assert tenant.acquire().status == 409


def test_status_shows_only_the_callers_quota(tenant, new_tenant):
    other = new_tenant()
    other.acquire()
    other.acquire(wait="1m")
    tenant.acquire(0.5)
    tenant.acquire(wait="1m")
    status = tenant.call("GET", "/-/status")
    use = {tenant.kind: {"used": 0.5, "limit": 8, "available": 7.5}}
    assert status["quotas"] == [
        {"name": tenant.name, "allocations": 1, "waiting": 1, "resources": use}
    ]
    assert status["capacity"][tenant.kind] == {"total": 2, "free": 1.5}


def test_a_failed_renewal_is_retryable_and_no_loss(tenant, monkeypatch):
    async def fail(*_, **__):
        raise Unavailable("no replica answers")

    grant = tenant.acquire()
    with monkeypatch.context() as patch:
        patch.setattr(AllocatorService, "renew", fail)
        reply = tenant.renew(grant)
    assert (reply.status, reply.headers["retry-after"]) == (503, "1")
    assert tenant.renew(grant) == grant

"""Of the callers that pass one idempotency key to `acquire`, at most one uses the grant."""

import asyncio

import pytest

from raftalloc import OutcomeUnknown, Rejected, ResourceRequest
from raftalloc.api.v1 import allocator_pb2
from raftalloc.client.handles.cleanup import build_release_request
from tests.manager.allocations.site import LEASE_S, POD, STEP, lose_first_reply
from tools.support.waiting import until

WAITING = "whether its lease expires"
FORMS = {
    "one": {},
    "gang": {"count": 2, "gang": True},
    "array": {"count": 2},
    "duration": {"duration": "1h"},
}


@pytest.fixture
def in_every_form(on_site):
    """Run a scenario for all forms of request at once, because each waits for a lease."""

    def run_all(scenario):
        def options(name, form):
            return {"agent_id": f"{POD}-{name}", "idempotency_key": name, **form}

        on_site(
            lambda site: asyncio.gather(
                *(scenario(site, options(name, form)) for name, form in FORMS.items())
            )
        )

    return run_all


async def code_of(call):
    with pytest.raises(Rejected) as caught:
        await call
    return caught.value.code


@pytest.mark.slow
def test_duplicate_of_a_holder_is_rejected_and_releases_nothing(in_every_form):
    async def scenario(site, options):
        first = await site.acquire(**options)
        assert await code_of(site.acquire(**options)) == "KEY_IN_USE"
        assert len(await site.members(options["agent_id"])) == len(first.members)

    in_every_form(scenario)


@pytest.mark.slow
def test_duplicate_of_a_waiter_is_rejected_and_cancels_nothing(in_every_form):
    async def scenario(site, options):
        free = await site.block(options["agent_id"])
        first = asyncio.create_task(site.acquire(**options))
        await asyncio.sleep(0.5)
        second = asyncio.create_task(site.acquire(**options))
        (rejected,), (waiting,) = await asyncio.wait([first, second], return_when="FIRST_COMPLETED")
        assert await code_of(rejected) == "KEY_IN_USE"
        await free()
        assert (await waiting).lost is None

    in_every_form(scenario)


@pytest.mark.slow
def test_one_of_many_retries_gets_a_new_grant_after_a_dead_caller(in_every_form):
    async def scenario(site, options):
        last = (await site.submit_and_die(**options)).granted.allocations[-1]
        retries = [site.acquire(**options) for _ in range(5)]
        results = await asyncio.gather(*retries, return_exceptions=True)
        handle, *errors = sorted(results, key=lambda each: isinstance(each, Rejected))
        assert [each.code for each in errors] == ["KEY_IN_USE"] * 4
        assert handle.fencing_token > last.fencing_token

    in_every_form(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("freed_after_s", [0, LEASE_S * 1.1])
def test_retry_of_a_dead_waiter_makes_a_new_request(in_every_form, freed_after_s):
    async def scenario(site, options):
        free = await site.block(options["agent_id"])
        queued = (await site.submit_and_die(**options)).queued
        retry = asyncio.create_task(site.acquire(**options))
        await asyncio.sleep(freed_after_s)
        await free()
        assert (await retry).request_id > queued.request_id

    in_every_form(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("role", ["agent", "allocate-only"])
def test_silent_holder_cannot_change_the_grant_of_its_retry(on_site, role):
    async def scenario(site):
        await site.use_role(role)
        options = {"cpu": 2, "wait": None, "idempotency_key": "k" * 256}
        process = await site.start_process()
        async with await site.acquire(process, **options) as first:
            process.keep_alive.stop(first.id)
            retry = await site.acquire(**options)
            assert await code_of(first.resize({"cpu": 1})) == "LEASE_EXPIRED"
        (held,) = await site.members()
        assert first.lost.code == "LEASE_EXPIRED"
        assert held.id == retry.id
        assert held.resources == {"cpu": 2_000}

    on_site(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("starts_in_part", [False, True])
def test_duplicate_follows_a_migration_and_leaves_the_replacement_alone(on_site, starts_in_part):
    async def scenario(site):
        await site.harness.add_node("spare")
        options = {"count": 2} if starts_in_part else {}
        other = await site.acquire(idempotency_key=None)
        acquiring = asyncio.create_task(site.acquire(**options))
        await site.until_members(2)
        await other.release()
        first = await acquiring
        migration = allocator_pb2.MigrateRequest(allocation_id=first.id, grace_ms=600_000)
        await site.harness.admin.allocator.migrate(migration)
        await first.wait_moved()
        await first.finish_move()

        with pytest.raises(Rejected, match="is using request"):
            await site.acquire(**options)
        assert first.id in [each.id for each in await site.members()]

    on_site(scenario)


def test_key_of_a_finished_array_that_had_queued_is_rejected_as_ended(on_site):
    async def scenario(site):
        free = await site.block(POD)
        first = asyncio.create_task(site.acquire(count=2, lease_ttl="1h"))
        await site.until_members(2)
        await free()
        await (await first).release()
        assert await code_of(site.acquire(count=2, lease_ttl="1h")) == "ALREADY_ENDED"

    on_site(scenario)


@pytest.mark.parametrize("waits", [False, True])
def test_cancelled_duplicate_leaves_the_request_alone(on_site, caplog, waits):
    async def scenario(site):
        if waits:
            await site.block(POD)
        await site.submit_and_die(lease_ttl="1h")
        before = await site.members()
        duplicate = asyncio.create_task(site.acquire(lease_ttl="1h"))
        await until(lambda: WAITING in caplog.text)
        duplicate.cancel()
        await asyncio.wait([duplicate])
        await site.sessions.pop().aclose()
        assert [each.id for each in await site.members()] == [each.id for each in before]

    on_site(scenario)


def test_duplicate_learns_that_the_holder_has_finished(on_site, caplog):
    async def scenario(site):
        first = await site.acquire(lease_ttl="1h")
        duplicate = asyncio.create_task(site.acquire(lease_ttl="1h"))
        await until(lambda: WAITING in caplog.text)
        await first.release()
        assert await code_of(duplicate) == "ALREADY_ENDED"

    on_site(scenario)


@pytest.mark.parametrize(
    "options",
    [{"lease_ttl": "15m", "wait": 60}, {"lease_ttl": "1h", "duration": "20m"}, {"lease_ttl": 0}],
)
def test_retry_that_cannot_await_an_expiry_is_rejected_at_once_with_a_working_remedy(
    on_site, caplog, options
):
    async def scenario(site):
        (dead,) = (await site.submit_and_die(cpu=2, **options)).granted.allocations
        with pytest.raises(Rejected) as caught:
            await site.acquire(cpu=2, **options)
        assert caught.value.code == "KEY_IN_USE"
        assert WAITING not in caplog.text
        assert caught.value.remedy.endswith(
            f"release --request {dead.id}` and retry with a new key"
        )

        await site.sessions[0].client.allocator.release(build_release_request(dead))
        assert await site.acquire(cpu=2, idempotency_key="run-8", **options)

    on_site(scenario)


def test_short_wait_outlasts_the_default_lease(on_site, caplog):
    async def scenario(site):
        await site.submit_and_die(lease_ttl=30, wait=0.01)
        retry = asyncio.create_task(site.acquire(lease_ttl=30, wait=0.01))
        await until(lambda: WAITING in caplog.text)
        assert retry.cancel()

    on_site(scenario)


@pytest.mark.parametrize(("waits", "action"), [(False, "release --request"), (True, "cancel")])
def test_remedy_without_a_lease_names_the_command_that_ends_the_request(on_site, waits, action):
    async def scenario(site):
        if waits:
            await site.block(POD)
        await site.submit_and_die(lease_ttl=0)
        request_id = max(each.id for each in await site.members())
        with pytest.raises(Rejected) as caught:
            await site.acquire(lease_ttl=0)
        assert f"`raftalloc allocation {action} {request_id}`" in caught.value.remedy

    on_site(scenario)


@pytest.mark.parametrize("lease_ttl", ["1h", 0])
def test_retry_after_an_unknown_outcome_resumes_its_own_request(on_site, monkeypatch, lease_ttl):
    async def scenario(site):
        process = await site.start_process()
        lose_first_reply(process, monkeypatch)
        with pytest.raises(OutcomeUnknown):
            await site.acquire(process, lease_ttl=lease_ttl, wait=None)
        (granted,) = await site.members()
        assert (await site.acquire(process, lease_ttl=lease_ttl, wait=None)).id == granted.id

    on_site(scenario)


def test_resumed_array_gets_the_members_that_started_after_its_reply_was_lost(on_site, monkeypatch):
    async def scenario(site):
        other = await site.acquire(idempotency_key=None, lease_ttl="1h")
        process = await site.start_process()
        lose_first_reply(process, monkeypatch, meanwhile=other.release)
        handle = await site.acquire(process, count=2, lease_ttl="1h")
        assert [each.id for each in handle.members] == [each.id for each in await site.members()]

    on_site(scenario)


@pytest.mark.parametrize("form", ["one", "gang", "array"])
@pytest.mark.parametrize("queues", [False, True])
def test_caller_gets_the_replacement_of_a_grant_that_migrated_before_its_reply(
    on_site, monkeypatch, queues, form
):
    async def scenario(site):
        async def migrate():
            await free()
            *_, original = await site.members()
            await site.harness.admin.allocator.migrate(
                allocator_pb2.MigrateRequest(allocation_id=original.id)
            )
            await process.client.allocator.release(build_release_request(original))

        await site.harness.add_node("spare")
        free = await site.block(POD if queues else "other")
        process = await site.start_process()
        lose_first_reply(process, monkeypatch, meanwhile=migrate)
        handle = await site.acquire(process, lease_ttl="1h", **FORMS[form])
        assert [each.id for each in await site.members()] == [each.id for each in handle.members]

    on_site(scenario)


def test_retry_within_one_call_resumes_its_own_request(on_site, monkeypatch):
    async def scenario(site):
        process = await site.start_process()
        lose_first_reply(process, monkeypatch)
        handle = await site.acquire(process, lease_ttl="1h")
        assert [each.id for each in await site.members()] == [handle.id]

    on_site(scenario)


@pytest.mark.slow
def test_duplicate_that_lost_a_reply_does_not_take_the_grant_for_its_own(on_site, monkeypatch):
    async def scenario(site):
        await site.acquire()
        process = await site.start_process()
        lose_first_reply(process, monkeypatch)
        assert await code_of(site.acquire(process)) == "KEY_IN_USE"

    on_site(scenario)


def test_duplicate_in_one_manager_is_rejected_at_once_with_a_remedy(embedded):
    with embedded().sync as manager:
        manager.register_node("box", {"cpu": 4})
        options = STEP | {"lease_ttl": "1h"}
        with manager.acquire(**options), pytest.raises(Rejected) as caught:
            manager.acquire(**options)
    assert caught.value.code == "KEY_IN_USE"
    assert caught.value.field == "idempotency_key"
    assert "exclusive" in caught.value.remedy


def test_one_of_concurrent_tasks_gets_the_grant(run, embedded):
    async def scenario():
        async with embedded() as manager:
            await manager.register_node("box", {"cpu": 4})
            calls = [manager.acquire(**STEP | {"lease_ttl": "1h"}) for _ in range(3)]
            results = await asyncio.gather(*calls, return_exceptions=True)
            return sorted(getattr(each, "code", "granted") for each in results)

    assert run(scenario()) == ["KEY_IN_USE", "KEY_IN_USE", "granted"]


def test_requires_with_a_keyed_request_does_not_share_its_grant(embedded):
    request = ResourceRequest(agent_id=POD, resources={"cpu": 1}, idempotency_key="run-7")
    with embedded().sync as manager:
        manager.register_node("box", {"cpu": 4})
        step = manager.requires(request)(lambda inner: inner())
        with pytest.raises(Rejected) as caught:
            step(lambda: step(print))
    assert caught.value.code == "KEY_IN_USE"

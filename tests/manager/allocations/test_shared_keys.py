"""Of the callers that pass one idempotency key to `acquire`, at most one uses the grant."""

import asyncio
from contextlib import asynccontextmanager
from itertools import chain, repeat

import pytest

from raftalloc import OutcomeUnknown, Rejected, ResourceRequest
from raftalloc.api.v1 import allocator_pb2
from raftalloc.client.batching.columns import pack
from raftalloc.client.handles.cleanup import build_renew_request
from raftalloc.client.handles.keys import takeover
from raftalloc.client.handles.session import Session
from raftalloc.manager.acquire_options import build_message
from tests.server.auth.support import apply, open_harness
from tools.support.waiting import until

POD = "step-7d9f8b6c5-x2k4q"
LEASE_S = 3
STEP = {"cpu": 1, "agent_id": POD, "idempotency_key": "run-7", "lease_ttl": LEASE_S, "wait": True}
FORMS = {
    "one": {},
    "gang": {"count": 2, "gang": True},
    "array": {"count": 2},
    "duration": {"duration": "1h"},
}


class Site:
    """A replica, whose callers are a scoped tenant. Each session stands for a process."""

    def __init__(self, harness):
        self.harness = harness
        self.sessions = []

    async def start_process(self):
        session = Session(await self.harness.as_principal("team"), timeout=60)
        self.sessions.append(session)
        return session

    async def acquire(self, session=None, **options):
        session = session or await self.start_process()
        return await session.acquire(build_message(None, STEP | options))

    async def submit_and_die(self, **options):
        message = build_message(None, STEP | options)
        message.renews_wait = bool(message.wait_ms and message.lease_ttl_ms)
        return await (await self.start_process()).client.allocator.allocate(message)

    async def block(self, agent_id):
        """Fill the agent's limit, and return the call that frees it."""
        return (await self.acquire(agent_id=agent_id, idempotency_key=None, cpu=2)).release

    async def members(self, agent_id=POD):
        query = allocator_pb2.ListRequest(agent_id=agent_id)
        return (await self.harness.admin.allocator.list(query)).allocations


@asynccontextmanager
async def open_site():
    async with open_harness() as harness:
        await harness.add_node("box", cpu=1_000_000)
        await apply(harness.admin, "team", agent_limits={"cpu": 2})
        await harness.bind("team", "agent", quota="team")
        site = Site(harness)
        try:
            yield site
        finally:
            await asyncio.gather(*(each.aclose() for each in site.sessions))


@pytest.fixture
def on_site(run):
    async def main(scenario):
        async with open_site() as site:
            await scenario(site)

    return lambda scenario: run(main(scenario))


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
def test_one_of_many_retries_takes_over_the_grant_of_a_dead_caller(in_every_form):
    async def scenario(site, options):
        first = (await site.submit_and_die(**options)).granted.allocations[0]
        retries = [site.acquire(**options) for _ in range(5)]
        results = await asyncio.gather(*retries, return_exceptions=True)
        handle, *errors = sorted(results, key=lambda each: isinstance(each, Rejected))
        assert [each.code for each in errors] == ["KEY_IN_USE"] * 4
        assert handle.fencing_token == first.fencing_token

    in_every_form(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("freed_after_s", [LEASE_S / 2, LEASE_S * 1.1])
def test_retry_takes_over_the_place_of_a_dead_waiter(in_every_form, freed_after_s):
    async def scenario(site, options):
        free = await site.block(options["agent_id"])
        queued = (await site.submit_and_die(**options)).queued
        retry = asyncio.create_task(site.acquire(**options))
        await asyncio.sleep(freed_after_s)
        await free()
        assert (await retry).id == queued.request_id

    in_every_form(scenario)


@pytest.mark.slow
def test_silent_holder_loses_its_handle_and_leaves_the_grant_to_the_retry(on_site):
    async def pause(site, key):
        options = {"agent_id": key, "idempotency_key": key}
        process = await site.start_process()
        first = await site.acquire(process, **options)
        process.keep_alive.stop(first.id)
        return first, await site.acquire(**options)

    async def resume_by_renewing(site):
        first, _ = await pause(site, "renews")
        first.keep()
        await until(lambda: first.lost and first.lost.code == "KEY_IN_USE")
        assert await code_of(first.release()) == "KEY_IN_USE"
        assert await site.members("renews")

    async def resume_by_leaving(site):
        first, _ = await pause(site, "leaves")
        async with first:
            pass
        assert first.lost.code == "KEY_IN_USE"
        assert await site.members("leaves")

    on_site(lambda site: asyncio.gather(resume_by_renewing(site), resume_by_leaving(site)))


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["grant", "cancellation"])
def test_silent_waiter_leaves_the_request_to_the_retry(on_site, monkeypatch, ending):
    async def scenario(site):
        free = await site.block(POD)
        process = await site.start_process()
        monkeypatch.setattr(
            process._acquirer._renewals, "renew_owned", lambda *_, **__: asyncio.sleep(0)
        )
        first = asyncio.create_task(site.acquire(process))
        await asyncio.sleep(0.5)
        retry = asyncio.create_task(site.acquire())
        await asyncio.sleep(LEASE_S)
        if ending == "cancellation":
            first.cancel()
            await asyncio.wait([first])
        await free()
        if ending == "grant":
            assert await code_of(first) == "KEY_IN_USE"
        assert [each.id for each in await site.members()] == [(await retry).id]

    on_site(scenario)


def test_one_of_the_retries_that_renew_in_one_entry_takes_over(on_site, monkeypatch):
    async def scenario(site):
        await site.submit_and_die(lease_ttl="1h")
        processes = [await site.start_process() for _ in range(3)]
        barrier = asyncio.Barrier(len(processes))
        replies = []

        async def renew_together(attempt, member):
            if await barrier.wait() == 0:
                rows = pack([build_renew_request(member)] * len(processes))
                replies.append(await attempt._client.allocator.apply(rows))
            await barrier.wait()
            return replies[0].index

        monkeypatch.setattr(takeover.Takeover, "_renew", renew_together)
        monkeypatch.setattr(takeover.Takeover, "_remaining_s", 0)
        retries = (site.acquire(each, lease_ttl="1h") for each in processes)
        results = await asyncio.gather(*retries, return_exceptions=True)
        codes = sorted(getattr(each, "code", type(each).__name__) for each in results)
        assert codes == ["Allocation", "KEY_IN_USE", "KEY_IN_USE"]

    on_site(scenario)


def test_key_of_a_finished_array_that_had_queued_is_rejected_as_ended(on_site):
    async def scenario(site):
        free = await site.block(POD)
        first = asyncio.create_task(site.acquire(count=2, lease_ttl="1h"))
        while len(await site.members()) < 2:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await free()
        await (await first).release()
        assert await code_of(site.acquire(count=2, lease_ttl="1h")) == "ALREADY_ENDED"

    on_site(scenario)


def test_late_holder_that_nobody_replaced_still_releases(on_site):
    async def scenario(site):
        first = await site.acquire(lease_ttl=100)
        first._ownership.confirmed_at -= 90
        await first.release()
        assert not await site.members()

    on_site(scenario)


@pytest.mark.parametrize("waits", [False, True])
def test_cancelled_duplicate_leaves_the_request_alone(on_site, caplog, waits):
    async def scenario(site):
        if waits:
            await site.block(POD)
        await site.submit_and_die(lease_ttl="1h")
        before = await site.members()
        duplicate = asyncio.create_task(site.acquire(lease_ttl="1h"))
        await until(lambda: "taking it over" in caplog.text)
        duplicate.cancel()
        await asyncio.wait([duplicate])
        await site.sessions.pop().aclose()
        assert [each.id for each in await site.members()] == [each.id for each in before]

    on_site(scenario)


def test_duplicate_learns_that_the_holder_has_finished(on_site, caplog):
    async def scenario(site):
        first = await site.acquire(lease_ttl="1h")
        duplicate = asyncio.create_task(site.acquire(lease_ttl="1h"))
        await until(lambda: "taking it over" in caplog.text)
        await first.release()
        assert await code_of(duplicate) == "ALREADY_ENDED"

    on_site(scenario)


def test_wait_bounds_the_watch_of_a_long_lease(on_site, monkeypatch):
    async def scenario(site):
        await site.submit_and_die(lease_ttl="1h", wait=0.01)
        assert await code_of(site.acquire(lease_ttl="1h", wait=0.01)) == "KEY_IN_USE"
        assert await site.members()

    monkeypatch.setattr(takeover, "WATCH_S_MIN", 0)
    on_site(scenario)


def test_takeover_that_would_come_after_the_wait_is_rejected_at_once(on_site, caplog):
    async def scenario(site):
        await site.submit_and_die(lease_ttl="1h", wait="10m")
        assert await code_of(site.acquire(lease_ttl="1h", wait="10m")) == "KEY_IN_USE"
        assert "taking it over" not in caplog.text

    on_site(scenario)


@pytest.mark.slow
def test_slow_reads_do_not_let_the_lease_expire_before_the_takeover(on_site, monkeypatch):
    find_member = takeover.Takeover._find_member
    delays_s = chain([0], repeat(2.5))

    async def find_slowly(attempt):
        await asyncio.sleep(next(delays_s))
        return await find_member(attempt)

    async def scenario(site):
        process = await site.start_process()
        (first,) = (await site.submit_and_die(lease_ttl=8)).granted.allocations
        assert (await site.acquire(process, lease_ttl=8)).id == first.id

    monkeypatch.setattr(takeover.Takeover, "_find_member", find_slowly)
    on_site(scenario)


def test_grant_without_a_lease_is_never_taken_over(on_site):
    async def scenario(site):
        await site.submit_and_die(lease_ttl=0)
        assert await code_of(site.acquire(lease_ttl=0)) == "KEY_IN_USE"
        assert await site.members()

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


def lose_first_reply(session, monkeypatch):
    allocate = session.client.allocator.allocate

    async def apply_and_fail(*arguments, **options):
        monkeypatch.setattr(session.client.allocator, "allocate", allocate)
        await allocate(*arguments, **options)
        raise OutcomeUnknown("the reply was lost")

    monkeypatch.setattr(session.client.allocator, "allocate", apply_and_fail)


@pytest.mark.parametrize("lease_ttl", ["1h", 0])
def test_retry_after_an_unknown_outcome_needs_no_takeover(on_site, monkeypatch, lease_ttl):
    async def scenario(site):
        process = await site.start_process()
        lose_first_reply(process, monkeypatch)
        with pytest.raises(OutcomeUnknown):
            await site.acquire(process, lease_ttl=lease_ttl, wait=None)
        (granted,) = await site.members()
        assert (await site.acquire(process, lease_ttl=lease_ttl, wait=None)).id == granted.id

    on_site(scenario)


def test_retry_within_one_call_needs_no_takeover(on_site, monkeypatch):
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

"""An iterator gives way only if its reader's request could not start after all working holders had released."""

import random  # noqa: TID251 - seeded
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest

from raftalloc import Rejected, ResourceRequest, SyncResourceManager
from raftalloc.manager.self_waits import SelfWaitGuard
from tools.support.waiting import WAIT_TIMEOUT_S

ROWS = [0, 1, 2]
DB = {"db_connections": 1}


@pytest.fixture
def manager(tmp_path):
    with SyncResourceManager(data_dir=tmp_path) as opened:
        opened.register_node("n", {"cpu": 4})
        opened.register_node("pg", {"db_connections": 2}, provider=True)
        yield opened


def rows():
    return (each for each in ROWS)


def assert_refused(manager, **options):
    """Assert that a request is refused for the shortage, and not as a deadlock."""
    with pytest.raises(Rejected) as raised:
        manager.acquire(**options)
    assert raised.value.field != "requires"


@contextmanager
def random_load(manager, seed):
    """Let the threads of one rival take turns at the connections.

    The load is finite, because fair sharing prefers an agent that holds nothing to the loop.
    """
    stopping = threading.Event()

    def work(generator):
        for _ in range(generator.randint(2, 6)):
            if stopping.wait(generator.choice([0, 0, 0.01])):
                return
            with manager.acquire(**DB, agent_id="rival", wait=True):
                time.sleep(generator.choice([0, 0.01, 0.06]))

    with ThreadPoolExecutor(4) as pool:
        count = random.Random(seed).randint(1, 4)
        threads = [pool.submit(work, random.Random(4 * seed + each)) for each in range(count)]
        try:
            yield
        finally:
            stopping.set()
    for each in threads:
        each.result()


@pytest.mark.parametrize("wait", [True, 0, 0.02])
@pytest.mark.parametrize("seed", [0, 1, 5])
def test_loop_finishes_beside_a_random_load(manager, seed, wait):
    save = manager.requires(**DB, wait=wait)(lambda _: time.sleep(0.01))
    seen = []
    stream = manager.requires(**DB, wait=True)(rows)()
    with random_load(manager, seed):
        for row in stream:
            seen.append(row)
            with suppress(*([] if wait is True else [Rejected])):
                save(row)
    assert seen == ROWS


@pytest.mark.parametrize("wait", [0, 0.2])
@pytest.mark.parametrize("has_backlog", [False, True])
def test_iterator_survives_a_refusal_for_a_rivals_grant(manager, wait, has_backlog):
    next(stream := manager.requires(**DB)(rows)())
    with manager.acquire(**DB, agent_id="rival"):
        if has_backlog:
            request = ResourceRequest(agent_id="rival", resources=DB, wait=True)
            manager.run(manager.client.allocator.allocate(request.to_message()))
        assert_refused(manager, **DB, wait=wait)
    assert list(stream) == ROWS[1:]


@pytest.mark.parametrize("wait", [0, 0.2])
def test_iterator_survives_a_request_that_it_could_not_help(manager, wait):
    next(stream := manager.requires(cpu=1)(rows)())
    with manager.acquire(cpu=2, agent_id="rival"):
        assert_refused(manager, cpu=3, wait=wait)
    assert list(stream) == ROWS[1:]


@pytest.mark.parametrize("wait", [0, 0.2])
@pytest.mark.parametrize("limit", ["amount", "parent", "allocations"])
def test_iterator_survives_a_rival_under_its_quota(manager, wait, limit):
    manager.set_quota("org", {"cpu": 2} if limit == "parent" else {})
    count = {"allocations_max": 2} if limit == "allocations" else {}
    manager.set_quota("lab", {"cpu": 2} if limit == "amount" else {}, parent="org", **count)
    manager.set_quota("other", {}, parent="org")
    next(stream := manager.requires(cpu=1, agent_type="lab")(rows)())
    team = "other" if limit == "parent" else "lab"
    with manager.acquire(DB if count else {"cpu": 1}, agent_id="rival", agent_type=team):
        assert_refused(manager, cpu=1, agent_type="lab", wait=wait)
    assert list(stream) == ROWS[1:]


def test_iterator_survives_a_rival_that_releases_between_two_reads(manager, monkeypatch):
    next(stream := manager.requires(**DB)(rows)())
    request = ResourceRequest(agent_id="rival", resources=DB)
    grants = [manager.allocate_resources(request).asynchronous]
    read_totals = SelfWaitGuard._kinds_held_alone

    async def read_in_a_gap(*args):
        await grants.pop().release()
        kinds = await read_totals(*args)
        grants.append(await manager.asynchronous.allocate_resources(request))
        return kinds

    monkeypatch.setattr(SelfWaitGuard, "_kinds_held_alone", read_in_a_gap)
    assert_refused(manager, **DB)
    assert list(stream) == ROWS[1:]
    manager.run(grants.pop().release())


@pytest.mark.parametrize("wait", [True, 0])
@pytest.mark.parametrize("limit", ["capacity", "quota", "allocations"])
def test_loop_abandons_its_iterators_beside_a_rival(manager, wait, limit):
    count = {"allocations_max": 1} if limit == "allocations" else {}
    manager.set_quota("lab", {"cpu": 1} if limit == "quota" else {}, **count)
    cores = 3 if limit == "capacity" else 1
    read = manager.requires(cpu=cores, agent_type="lab", wait=wait)(rows)
    with manager.acquire(cpu=1, agent_id="rival"):
        streams = []
        for _ in range(3):
            streams.append(read())
            assert next(streams[-1]) == 0


@pytest.mark.parametrize("wait", [0, 0.2])
@pytest.mark.parametrize("outer", ["acquire", "requires"])
def test_loop_abandons_its_iterators_within_its_own_block(manager, wait, outer):
    read = manager.requires(**DB, wait=wait)(rows)

    def abandon():
        next(first := read())
        assert list(read()) == ROWS
        first.close()

    if outer == "requires":
        manager.requires(**DB)(abandon)()
    else:
        with manager.acquire(**DB):
            abandon()


def test_iterator_survives_a_request_that_its_own_block_rules_out(manager):
    with manager.acquire(cpu=2):
        next(stream := manager.requires(cpu=1)(rows)())
        assert_refused(manager, cpu=3)
        assert list(stream) == ROWS[1:]


@pytest.mark.parametrize("wait", [True, 0])
def test_loop_abandons_iterators_on_the_only_card_of_a_model(manager, wait):
    for model in ("a100", "h100"):
        manager.register_node(model, {"gpu": 1}, devices=[model])
    read = manager.requires(gpu=1, gpu_models=["h100"], wait=wait)(rows)
    next(first := read())
    assert list(read()) == ROWS
    first.close()


@pytest.mark.parametrize("wait", [True, 0])
@pytest.mark.parametrize("is_alike", [True, False])
def test_two_threads_each_abandon_an_iterator(manager, wait, is_alike):
    barrier = threading.Barrier(2, timeout=WAIT_TIMEOUT_S)
    turn = threading.Lock() if not wait else threading.Semaphore(2)

    def abandon(number):
        options = {} if is_alike else {"agent_id": f"reader-{number}", "cpu": 1 + number / 4}
        read = manager.requires(**DB, **options, wait=wait)(rows)
        next(first := read())
        barrier.wait()
        with turn:  # Without `wait`, a thread is refused while the other one works.
            next(second := read())
        if not wait:
            barrier.wait()
        first.close()
        return list(second)

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(abandon, range(2))) == [ROWS[1:]] * 2

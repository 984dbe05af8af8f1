"""`requires` holds its resources until a context manager's block or a lazy result ends."""

import asyncio
import io
import pickle
from concurrent.futures import Future
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, contextmanager

import pytest

from raftalloc import SyncResourceManager


@pytest.fixture
def manager(tmp_path):
    with SyncResourceManager(data_dir=tmp_path) as opened:
        opened.register_node("n", {"browser": 1})
        yield opened


@pytest.fixture
def requires(manager):
    return manager.requires(browser=1, agent_id="a")


@pytest.fixture
def held(manager):
    return lambda: manager.get_utilization_metrics().active_allocations


@contextmanager
def open_page():
    yield "page"


@asynccontextmanager
async def open_page_async():
    yield "page"


class Page:
    def __enter__(self):
        return "page"

    def __exit__(self, *_):
        pass


@pytest.mark.parametrize("function", [open_page, lambda: open_page(), lambda: Page()])
def test_context_manager_holds_for_its_block(requires, held, function):
    block = requires(function)()
    with pytest.raises(KeyError), block as page:  # noqa: PT012
        assert (page, held()) == ("page", 1)
        raise KeyError
    assert held() == 0


@pytest.mark.parametrize("function", [open_page_async, lambda: open_page_async()])
def test_async_context_manager_holds_for_its_block(requires, held, function):
    async def scenario():
        block = requires(function)()
        async with block as page:
            assert (page, held()) == ("page", 1)
        assert held() == 0

    asyncio.run(scenario())


def test_iterator_holds_until_it_is_exhausted(requires, held):
    generator = requires(lambda: (held() for _ in "ab"))()
    assert list(generator) == [1, 1]
    assert list(requires(lambda: map(lambda _: held(), "a"))()) == [1]  # noqa: C417
    assert held() == 0


@pytest.mark.parametrize("steps", [0, 1])
def test_dropped_iterator_releases(manager, steps):
    function = manager.requires(browser=1, agent_id="a", wait=60)(lambda: (n for n in (1, 2)))
    generator = function()
    for _ in range(steps):
        next(generator)
    del generator
    assert list(function()) == [1, 2]


def test_async_iterator_holds_until_it_is_exhausted(requires, held):
    async def rows():
        yield held()

    @requires
    async def query():
        return rows()

    async def scenario():
        return [row async for row in await query()]

    assert asyncio.run(scenario()) == [1]
    assert held() == 0


def test_future_holds_until_it_is_done(manager, requires, held):
    future = requires(lambda: Future())()
    assert held() == 1
    future.set_result(None)
    assert manager.acquire(browser=1, agent_id="b", wait=60)


def test_result_with_other_uses_is_returned_unchanged(requires, held, caplog):
    file = io.StringIO()
    assert requires(lambda: file)() is file
    assert held() == 0
    assert "returns a StringIO, and holds nothing" in caplog.text


def test_context_manager_with_a_start_method_holds_for_its_block(requires, held, caplog):
    class BrowserContextManager(Page):
        def start(self):
            pass

    function = requires(lambda: BrowserContextManager())
    with function():
        assert held() == 1
    assert not caplog.text
    function().start()
    assert "holds nothing" in caplog.text


@pytest.mark.parametrize("shape", ["block", "iterator", "task"])
def test_second_call_does_not_block_the_loop_that_the_first_needs(manager, shape):
    requires = manager.requires(browser=1, agent_id="a", wait=20)
    running = []

    async def work():
        running.append(None)
        await asyncio.sleep(0.05)
        count = len(running)
        running.pop()
        return count

    async def rows():
        yield await work()

    async def use(delay):
        await asyncio.sleep(delay)
        if shape == "task":
            return await requires(lambda: asyncio.create_task(work()))()
        if shape == "iterator":
            return max([row async for row in requires(lambda: rows())()])
        async with requires(lambda: open_page_async())():
            return await work()

    async def scenario():
        return await asyncio.gather(use(0), use(0), use(0.02))

    assert asyncio.run(scenario()) == [1, 1, 1]


@pytest.mark.parametrize("build", [iter, enumerate, lambda items: zip(items, "ab", strict=True)])
def test_iterator_over_existing_values_is_returned_unchanged(requires, held, build):
    iterator = build([1, 2])
    assert requires(lambda: iterator)() is iterator
    assert held() == 0


def test_held_iterator_can_be_pickled(requires):
    assert list(pickle.loads(pickle.dumps(requires(lambda: map(str, [1]))()))) == ["1"]


def test_exit_stack_holds_until_its_callbacks_have_run(requires, held):
    seen = []

    @requires
    def open_stack(kind):
        stack = kind()
        stack.callback(lambda: seen.append(held()))
        return stack.pop_all()

    stack = open_stack(ExitStack)
    stack.close()
    async_stack = open_stack(AsyncExitStack)
    asyncio.run(async_stack.aclose())
    assert seen == [1, 1]
    assert held() == 0

"""Programs whose functions are decorated with `requires`."""

import asyncio
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import aclosing, asynccontextmanager, closing, contextmanager
from io import StringIO
from itertools import islice

from raftalloc import Rejected, current_allocation
from tests.compat.programs.neighbour import rival
from tests.compat.programs.support import AGENT, CORE, HELD_THEN_RELEASED, gives, held, try_acquire

CONNECTION = {"db_connections": 1, "agent_id": AGENT}


@gives(HELD_THEN_RELEASED)
def requires_function(manager):
    return manager.requires(**CORE)(held)(manager), held(manager)


@gives(HELD_THEN_RELEASED)
async def requires_coroutine(manager):
    @manager.requires(**CORE)
    async def work():
        return held(manager)

    return await work(), held(manager)


@gives(HELD_THEN_RELEASED)
def requires_context_manager(manager):
    @manager.requires(**CORE)
    @contextmanager
    def page():
        yield

    with page():
        during = held(manager)
    return during, held(manager)


@gives(HELD_THEN_RELEASED)
async def requires_async_context_manager(manager):
    @manager.requires(**CORE)
    @asynccontextmanager
    async def page():
        yield

    async with page():
        during = held(manager)
    return during, held(manager)


@gives(HELD_THEN_RELEASED)
def returned_context_manager_keeps_the_grant_for_its_block(manager):
    @contextmanager
    def transaction():
        yield

    @manager.requires(**CORE)
    def begin():
        return transaction()

    with begin():
        during = held(manager)
    return during, held(manager)


@gives(HELD_THEN_RELEASED)
async def returned_async_context_manager_keeps_the_grant_for_its_block(manager):
    @asynccontextmanager
    async def transaction():
        yield

    @manager.requires(**CORE)
    def begin():
        return transaction()

    async with begin():
        during = held(manager)
    return during, held(manager)


@gives(HELD_THEN_RELEASED)
def requires_iterator(manager):
    rows = manager.requires(**CORE)(lambda: map(held, [manager]))
    return *rows(), held(manager)


@gives("Rejected")
def requires_two_iterators(manager):
    rows = manager.requires(**CORE)(lambda: map(str, [1]))
    return [*zip(rows(), rows(), strict=True)]


@gives(HELD_THEN_RELEASED)
async def requires_stream(manager):
    async def chunks():
        yield held(manager)

    stream = manager.requires(**CORE)(lambda: chunks())
    return *[each async for each in stream()], held(manager)


@gives(0)
def requires_file(manager):
    with manager.requires(**CORE)(lambda: StringIO())():
        return held(manager)


@gives("Rejected")
def requires_bare_futures(manager):
    create = manager.requires(**CORE)(lambda: Future())
    return [future.cancel() for future in (create(), create())]


@gives("in turn", heavy=True)
def requires_long_future(manager, wait=True):
    with ThreadPoolExecutor() as pool:
        submit = manager.requires(**CORE, wait=wait)(pool.submit)
        first = submit(time.sleep, 7)
        return "in turn" if submit(first.done).result() else "together"


@gives("Rejected", heavy=True)
def requires_future_without_wait(manager):
    return requires_long_future(manager, wait=0)


@gives("in turn")
async def requires_tasks(manager):
    async def follow():
        return "in turn" if first.done() else "together"

    start = manager.requires(**CORE, wait=True)(lambda work: asyncio.create_task(work))
    first = start(asyncio.sleep(0.1))
    _, order = await asyncio.gather(first, start(follow()))
    return order


@gives([[0], [], []])
async def requires_task_arguments(manager):
    @manager.requires(**CORE, wait=True)
    def start(items):
        return asyncio.create_task(asyncio.sleep(0, list(items)))

    buffer, tasks = [], []
    for number in range(3):
        buffer.append(number)
        tasks.append(start(buffer))
        buffer.clear()
    return await asyncio.gather(*tasks)


def square_if_held(manager):
    return manager.requires(**CORE, wait=True)(lambda number: number * number * held(manager))


@gives([4, 9])
def requires_cloudpickle(manager):
    import cloudpickle

    square = square_if_held(manager)
    return square(2), cloudpickle.loads(cloudpickle.dumps(square))(3)


@gives([0, 1, 4, 9])
def requires_joblib(manager):
    from joblib import Parallel, delayed

    return Parallel(2)(map(delayed(square_if_held(manager)), range(4)))


@gives([0, 1, 4, 9], heavy=True)
def requires_dask(manager):
    from distributed import Client

    with Client(n_workers=2, host="127.0.0.1", dashboard_address="127.0.0.1:0") as client:
        return client.gather(client.map(square_if_held(manager), range(4)))


def read_rows(manager):
    """Yield the number of grants at each step."""
    for _ in range(3):
        yield held(manager)


@gives([[1, 1, 1], 0])
def loop_breaks_out_of_a_stream(manager):
    rows = manager.requires(**CORE, wait=True)(lambda: read_rows(manager))
    firsts = []
    for _ in range(3):
        for row in rows():
            firsts.append(row)
            break
    return firsts, held(manager)


@gives([[1, 1, 1], 0])
async def loop_breaks_out_of_an_async_stream(manager):
    rows = manager.requires(**CORE, wait=True)(lambda: stream_rows(manager))
    firsts = []
    for _ in range(3):
        async with aclosing(rows()) as stream:
            async for row in stream:
                firsts.append(row)
                break
    return firsts, held(manager)


@gives(HELD_THEN_RELEASED)
def call_is_retried_in_except_clause(manager):
    @manager.requires(**CORE)
    def fetch(host):
        if host == "primary":
            raise ConnectionError
        return held(manager)

    try:
        during = fetch("primary")
    except ConnectionError:
        during = fetch("mirror")
    return during, held(manager)


@gives([[1, 1, 1], 0])
def stream_is_retried_in_except_clause(manager):
    rows = manager.requires(**CORE, wait=True)(lambda: read_rows(manager))
    try:
        with closing(rows()) as stream:
            next(stream)
            raise ConnectionError
    except ConnectionError:
        return list(rows()), held(manager)


@gives([[[2, 2], [2, 2]], 0])
def two_streams_that_fit_keep_their_grants(manager):
    rows = manager.requires(cpu=0.5, agent_id=AGENT)(lambda: read_rows(manager))
    _, *later = zip(rows(), rows(), strict=True)
    return later, held(manager)


@gives([[1, 1, 1]] * 3)
def more_streams_than_fit_are_read_later(manager):
    rows = manager.requires(**CORE, wait=True)(lambda: read_rows(manager))
    streams = [rows() for _ in range(3)]
    return [list(stream) for stream in streams]


@gives([[1, 1, 1], 0])
def loop_abandons_a_named_stream(manager, wait=True):
    rows = manager.requires(**CORE, wait=wait)(lambda: read_rows(manager))
    firsts = []
    for _ in range(3):
        stream = rows()
        for row in stream:
            firsts.append(row)
            break
    del stream
    return firsts, held(manager)


@gives([[1, 1, 1], 0])
def loop_abandons_a_stream_without_wait(manager):
    return loop_abandons_a_named_stream(manager, wait=0)


@gives([1, 1, 1])
def loop_takes_the_first_row(manager):
    rows = manager.requires(**CORE, wait=True)(lambda: read_rows(manager))
    firsts = []
    for _ in range(3):
        iterator = rows()
        firsts.append(next(iterator))
    return firsts


@gives([[1, 1]] * 3)
def loop_slices_each_stream(manager):
    rows = manager.requires(**CORE, wait=True)(lambda: read_rows(manager))
    streams = [rows() for _ in range(3)]
    return [list(islice(stream, 2)) for stream in streams]


async def stream_rows(manager):
    for row in read_rows(manager):
        await asyncio.sleep(0)
        yield row


def open_async_stream(manager):
    @manager.requires(**CORE, wait=True)
    async def ask():
        return stream_rows(manager)

    return ask


@gives([1, 1, 1])
async def loop_abandons_an_async_stream(manager):
    ask = open_async_stream(manager)
    firsts = []
    for _ in range(3):
        stream = await ask()
        async for row in stream:
            firsts.append(row)
            break
    return firsts


@gives([1, 1, 1])
def stream_is_retried_while_a_traceback_keeps_it(manager):
    rows = manager.requires(**CORE, wait=True)(lambda: read_rows(manager))

    def parse(stream):
        next(stream)
        raise ConnectionError

    try:
        parse(rows())
    except ConnectionError:
        return list(rows())


@gives("Rejected")
def abandoned_stream_takes_another_step(manager):
    rows = manager.requires(**CORE, wait=True)(lambda: read_rows(manager))
    return [(outer, list(rows())) for outer in rows()]


@gives("Rejected")
def two_waiting_streams_are_zipped(manager):
    rows = manager.requires(**CORE, wait=True)(lambda: read_rows(manager))
    return [*zip(rows(), rows(), strict=True)]


@gives([[1, 1, 1]] * 3)
async def streams_are_gathered_and_then_read(manager):
    ask = open_async_stream(manager)
    streams = await asyncio.gather(ask(), ask(), ask())
    return [[row async for row in stream] for stream in streams]


@gives([[1, 1, 1]] * 2, heavy=True)
def pool_returns_streams_to_the_main_thread(manager):
    rows = manager.requires(**CORE, wait=True)(lambda _: time.sleep(0.1) or read_rows(manager))
    with ThreadPoolExecutor(2) as pool:
        streams = list(pool.map(rows, range(2)))
    return [list(stream) for stream in streams]


@gives(["open", 1, 1, 1] * 4)
def threads_read_their_own_streams_in_turn(manager):
    events = []
    rows = manager.requires(**CORE, wait=True)(lambda: events.append("open") or read_rows(manager))
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda _: events.extend(rows()), range(4)))
    return events


@gives(["cuda:0", "cuda:1"], embedded=True)
def function_reads_its_card(manager):
    @manager.requires(gpu=1, agent_id="indexer")
    def device():
        return f"cuda:{current_allocation().gpus[0].index}"

    manager.register_node("box", {"cpu": 8}, devices=["A100"] * 2)
    alone = device()
    with manager.acquire(gpu=1, agent_id="rival"):
        return alone, device()


def open_database(manager):
    """Register two connections. Return a function whose iterator over three rows holds one."""
    manager.register_node("postgres", {"db_connections": 2}, provider=True)
    return manager.requires(**CONNECTION, wait=True)(lambda: (row for row in range(3)))


@gives([0, 1, 2], embedded=True)
def loop_saves_each_row_beside_a_busy_service(manager):
    rows, saved = open_database(manager), []
    save = manager.requires(**CONNECTION, wait=True)(lambda row: saved.append(row))
    with rival(manager, {"db_connections": 1}, "service", jobs=9):
        for row in rows():
            save(row)
    return saved


@gives(["put off", "saved", "saved"], embedded=True)
def loop_puts_off_a_row_while_a_rival_holds(manager):
    rows, steps = open_database(manager), []
    save = manager.requires(**CONNECTION)(lambda: "saved")
    other = manager.acquire(db_connections=1, agent_id="rival")
    for _ in rows():
        try:
            steps.append(save())
        except Rejected:
            steps.append("put off")
            other.release()
    return steps


@gives(["timed out", 0, 1, 2], embedded=True)
def loop_repeats_a_short_wait(manager):
    rows, steps = open_database(manager), []
    other = manager.acquire(db_connections=1, agent_id="rival")
    for row in rows():
        while try_acquire(manager, **CONNECTION, wait="1s") != "granted":
            steps.append("timed out")
            other.release()
        steps.append(row)
    return steps


@gives(["slow path"] * 3, embedded=True)
def loop_falls_back_to_a_slow_path(manager):
    def process():
        is_granted = try_acquire(manager, cpu=3, agent_id=AGENT) == "granted"
        return "fast path" if is_granted else "slow path"

    manager.register_node("box", {"cpu": 4})
    rows = manager.requires(**CORE)(lambda: read_rows(manager))
    with manager.acquire(cpu=2, agent_id="rival"):
        return [process() for _ in rows()]


@gives([[0, 1, 2]] * 2, embedded=True)
def two_threads_each_abandon_a_stream(manager):
    def read_twice(_):
        abandoned = rows()
        next(abandoned)
        both_hold.wait()
        return list(rows())

    rows, both_hold = open_database(manager), threading.Barrier(2, timeout=60)
    with ThreadPoolExecutor(2) as pool:
        return list(pool.map(read_twice, range(2)))

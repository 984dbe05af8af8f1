"""A user's program for `test_two_bills`. It calls through OpenAI's SDK, and notes each answer that it gets."""

import asyncio
import contextlib
import functools
import itertools
import json
import multiprocessing
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import openai

from raftalloc import SyncResourceManager
from raftalloc.cli.main import main
from raftalloc.client.throttle import driver, reports, state
from raftalloc.integrations.llm import rate_limited
from tools.support.waiting import WAIT_TIMEOUT_S

STORED_ID = "stored"
"""A conversation that the provider keeps. A request does not show its size."""
LANES = 3
PATIENCE_S_MAX = 10


def allow_slow_writes():
    """Keep a busy machine from passing for an outage, in which a bill may be lost."""
    reports.REPORT_WAIT_S = driver.REPORT_WAIT_S = WAIT_TIMEOUT_S
    state.TOKEN_REQUEST_TIMEOUT_S = driver.TOKEN_REQUEST_DEADLINE_S = WAIT_TIMEOUT_S


def question(job, number):
    """Vary the calls: every other one is a stream, and every third is cheap."""
    return {
        "model": job["model"],
        "messages": [{"role": "user", "content": "Hello"}],
        "max_tokens": 20,
        "stream": number % 2 == 1 and "timeout" not in job,
        "extra_body": {"previous_response_id": STORED_ID} if number % 3 != 2 else {},
    }


def note(job, answer):
    with Path(job["answers"]).open("a") as file:
        file.write(f"{answer.id}\n")


def options(job):
    return {"base_url": job["url"], "api_key": job["key"], "max_retries": 0}


@functools.cache
def manager():
    return SyncResourceManager()


def connect(job):
    http = openai.DefaultHttpxClient(trust_env=False)
    if job["is_direct"]:
        http = rate_limited(http, manager().rate_limiter("llm"))
    return openai.OpenAI(**options(job), http_client=http)


def ask(job, number, client=None):
    arguments = question(job, number)
    if "timeout" in job:  # On a busy machine, the first calls give up before they are sent.
        arguments["timeout"] = min(job["timeout"] * 2**number, PATIENCE_S_MAX)
    with contextlib.suppress(Exception):  # A killed proxy also breaks streams.
        answer = (client or connect(job)).chat.completions.create(**arguments)
        note(job, list(answer)[-1] if arguments["stream"] else answer)


def numbers(job):
    return itertools.takewhile(lambda _: not Path(job["stop"]).exists(), itertools.count())


def in_threads(job):
    client = connect(job)
    with ThreadPoolExecutor(LANES) as pool:
        for _ in range(LANES):
            pool.submit(lambda: [ask(job, number, client) for number in numbers(job)])


def in_tasks(job):
    async def lane(client):
        for number in numbers(job):
            arguments = question(job, number)
            with contextlib.suppress(openai.APIError):
                answer = await client.chat.completions.create(**arguments)
                note(job, [each async for each in answer][-1] if arguments["stream"] else answer)

    async def run():
        limiter = manager().asynchronous.rate_limiter("llm")
        http = rate_limited(openai.DefaultAsyncHttpxClient(trust_env=False), limiter)
        async with openai.AsyncOpenAI(**options(job), http_client=http) as client:
            await asyncio.gather(*(lane(client) for _ in range(LANES)))

    asyncio.run(run())


def in_processes(job):
    """Make only dear calls. Leaving the block terminates its workers."""
    with multiprocessing.get_context("fork").Pool(LANES) as pool:
        pool.map(functools.partial(ask, job), [0, 1, 3, 4, 6, 7], 1)


if __name__ == "__main__":
    allow_slow_writes()
    if sys.argv[1] == "proxy":
        main()
    else:
        kinds = {"threads": in_threads, "tasks": in_tasks, "processes": in_processes}
        kinds[sys.argv[1]](json.loads(sys.argv[2]))

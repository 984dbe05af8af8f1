"""A workflow worker. It runs each delivery on its input, and prints what happens as JSON lines."""

import asyncio
import json
import logging
import sys
import time

from raftalloc import OutcomeUnknown, Rejected, ResourceManager, Unavailable


def report(step, event, token=0):
    # This clock is the same in every process.
    print(json.dumps([step, event, time.perf_counter(), token]), flush=True)


async def run_step(manager, step, delay_s, work_s, options):
    await asyncio.sleep(delay_s)
    while True:
        try:
            async with manager.acquire(
                slot=1, agent_id=step, idempotency_key=step, **options
            ) as held:
                report(step, "entered", held.fencing_token)
                await asyncio.sleep(work_s)
                report(step, "left")
        except OutcomeUnknown, Unavailable:
            continue
        except Rejected as error:
            report(step, error.code)
        return


async def main(config_path):
    async with ResourceManager(config_path=config_path) as manager:
        print("ready", flush=True)
        deliveries = json.loads(await asyncio.to_thread(sys.stdin.readline))
        await asyncio.gather(*(run_step(manager, *each) for each in deliveries))


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    asyncio.run(main(sys.argv[1]))

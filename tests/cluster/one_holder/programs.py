"""The processes of a sequence, on fake GPUs: `cli WORDS`, or `HOLDER RECORD WAIT`.

A holder appends its unit and the time to RECORD for as long as its grant is valid, until its stdin closes.
A unit is a card, or the only database connection of one allocator.
"""

import asyncio
import os
import select
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from raftalloc import RaftallocError, SyncResourceManager
from raftalloc.cli import main as cli
from raftalloc.cli.replicas.ports import HOST, free_ports
from raftalloc.config import discovery
from raftalloc.errors import Forbidden
from resource_manager import Priority, ResourceManager, ResourceRequest
from tests.agent.fake_nvml import Card, install
from tests.doc_examples import find_example

ROOT = Path(__file__).parents[3]
CARDS = [Card("GPU-a"), Card("GPU-b"), Card("GPU-c")]
GRANTED = "granted\n"
AGENT = f"etl-7d9f8b6c5-{os.getpid()}"
FUTURES_S = (6.5, 0.2)
"""The first outlasts the five seconds after which `requires` looks for holds that can give way."""


def record_use(record, device, now):
    with open(record, "a") as file:
        print(device, now, file=file)


def hold(record, device, is_valid=lambda: True):
    record_use(record, device, time.time_ns())
    print(GRANTED, end="", flush=True)
    while not select.select([sys.stdin], [], [], 0.1)[0]:
        now = time.time_ns()
        if not is_valid():
            return
        record_use(record, device, now)


async def use(record, allocation):
    await asyncio.to_thread(
        hold, record, allocation.cuda_visible_devices, lambda: not allocation.lost
    )


def guide(record, wait):
    """Run the Python guide's first program, which registers this machine."""
    source = find_example(ROOT / "docs/guides/python.md", "python", "except Rejected")
    source = source.replace(
        'cpu=1, agent_id="analyzer_01"', f'gpu=1, agent_id="etl_1", wait={wait}'
    )
    source = source.replace(
        "print(allocation.node_id, allocation.fencing_token)", "await use(record, allocation)"
    )
    source = source.replace("print(error.code, error.message, error.remedy)", "raise")
    exec(source, {"use": use, "record": record})


async def spec(record, wait):
    """Follow Getting Started, whose grant has no lease. The manager reads its default file."""
    manager = ResourceManager()
    await manager.initialize()
    await manager.start_resource_tracking()
    request = ResourceRequest(
        agent_id=f"risk-analyzer-7d9f8b6c5-{os.getpid()}",
        workflow_id="audit",
        priority=Priority.MEDIUM,
        resources={"gpu": 1},
        duration=3600,
        wait=wait or None,
    )
    allocation = await manager.allocate_resources(request)
    if not allocation.success:
        sys.exit(f"{allocation.refusal.code}: {allocation.reason}")
    await use(record, allocation)
    await allocation.release()


def tutorial(record, wait):
    """Run the program of Getting Started, which registers nothing, and so fails before `up`."""
    source = find_example(ROOT / "docs/getting-started.md", "python", "granted on")
    source = source.replace('cpu=0.5, memory="512Mi"', "gpu=1").replace('"1m"', str(wait))
    source = source.replace('print("granted on", held.node_id)', "asyncio.run(use(record, held))")
    exec(source, {"asyncio": asyncio, "use": use, "record": record})


def register_database(manager):
    """Register a provider as the recipes do, and return the name of its unit."""
    with suppress(Forbidden):  # The owner has done so for an invited user.
        manager.register_node("postgres", {"db_connections": 1}, provider=True)
    address = manager.run(manager.client.admin.status()).address
    return f"postgres@{address or Path.cwd()}"


def database(record, wait):
    with SyncResourceManager() as manager:
        unit = register_database(manager)
        with manager.acquire(db_connections=1, agent_id=AGENT, wait=wait) as held:
            hold(record, unit, lambda: not held.lost)


def database_futures(record, wait):
    with SyncResourceManager() as manager:
        run_futures(manager, record, wait, [register_database(manager)], db_connections=1)


def gpu_futures(record, wait):
    with SyncResourceManager() as manager:
        manager.start_resource_tracking()
        run_futures(manager, record, wait, [card.uuid for card in CARDS], gpu=len(CARDS))


def run_futures(manager, record, wait, units, **amounts):
    """Submit two jobs that each need all the units, and wait for both."""

    def work(seconds):
        started = time.time_ns()
        time.sleep(seconds)
        for number, unit in enumerate(units):
            for now in (started, time.time_ns()):
                record_use(Path(record).with_suffix(f".{seconds}s-{number}.uses"), unit, now)

    manager.acquire(agent_id=AGENT, wait=wait, **amounts).release()  # Fail if others hold them.
    with ThreadPoolExecutor() as pool:

        @manager.requires(agent_id=AGENT, wait=True, **amounts)
        def submit(seconds):
            return pool.submit(work, seconds)

        for future in list(map(submit, FUTURES_S)):
            future.result()
    hold(os.devnull, "")


HOLDERS = {
    each.__name__: each for each in (guide, tutorial, database, database_futures, gpu_futures)
}


def main():
    install(CARDS, setattr)
    match sys.argv[1:]:
        case ["cli", *words]:
            # The developer's own cluster may be on the default ports.
            unused = (f"{HOST}:{free_ports(1)[0]}",)
            discovery.DEFAULT_CLUSTER = discovery.FoundCluster(unused, discovery.Source("default"))
            sys.argv = ["raftalloc", *words]
            cli.main()
        case ["spec", record, wait]:
            asyncio.run(spec(record, int(wait)))
        case [kind, record, wait]:
            HOLDERS[kind](record, int(wait) or False)


if __name__ == "__main__":
    try:
        main()
    except RaftallocError as error:
        sys.exit(f"{getattr(error, 'code', '')}: {error}")

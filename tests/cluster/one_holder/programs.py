"""The processes of a sequence, on fake GPUs: `cli WORDS`, or `readme|spec RECORD WAIT`.

A holder appends its card and the time to RECORD for as long as its grant is valid, until its stdin closes.
"""

import asyncio
import os
import select
import sys
import time
from pathlib import Path

from raftalloc import RaftallocError
from raftalloc.cli import main as cli
from raftalloc.cli.local_cluster import HOST, free_ports
from raftalloc.config import discovery
from resource_manager import Priority, ResourceManager, ResourceRequest
from tests.agent.fake_nvml import Card, install
from tests.doc_examples import code_blocks

ROOT = Path(__file__).parents[3]
CARDS = [Card("GPU-a"), Card("GPU-b"), Card("GPU-c")]
GRANTED = "granted\n"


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


def readme(record, wait):
    (source,) = code_blocks(ROOT / "README.md", "python")
    source = source.replace('cpu=1, memory="512Mi"', f"gpu=1, wait={wait}")
    source = source.replace('print("granted on", held.node_id)', "await use(record, held)")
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


def main():
    install(CARDS, setattr)
    match sys.argv[1:]:
        case ["cli", *words]:
            # The developer's own cluster may be on the default ports.
            unused = (f"{HOST}:{free_ports(1)[0]}",)
            discovery.DEFAULT_CLUSTER = discovery.FoundCluster(unused, discovery.Source("default"))
            sys.argv = ["raftalloc", *words]
            cli.main()
        case ["readme", record, wait]:
            readme(record, int(wait) or False)
        case ["spec", record, wait]:
            asyncio.run(spec(record, int(wait)))


if __name__ == "__main__":
    try:
        main()
    except RaftallocError as error:
        sys.exit(f"{getattr(error, 'code', '')}: {error}")

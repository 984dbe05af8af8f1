"""A process with one manager, which acquires and releases on command. Earlier releases run it too."""

import json
import sys
from pathlib import Path

from raftalloc import SyncResourceManager
from tools.bench.busy.shortages import UNRELATED
from tools.bench.counts.counter import BytecodeCounter


def main(config_path: str, counter_path: str) -> None:
    """Answer commands without an event loop, whose work would count as the client's."""
    with SyncResourceManager(config_path=config_path, timeout=60) as manager:
        for line in sys.stdin:
            if "start_counting" in line:
                BytecodeCounter(Path(counter_path)).start()
            else:
                with manager.acquire(cpu=1, memory=2, agent_id=f"{UNRELATED}0_1", local=False):
                    pass
            sys.stdout.write("null\n")
            sys.stdout.flush()


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))

"""A replica whose disk hangs, or whose history does not arrive, for as long as a file exists.

The files are `REPLICA.hung` and `REPLICA.slow`, beside the configuration.
"""

import asyncio
import os
import sys
import time
from pathlib import Path

from raftalloc.server.main import main
from raftalloc.service.fsm.event_log import Gaps


def impair(prefix):
    fdatasync = os.fdatasync
    fill = Gaps.fill

    def hanging_sync(descriptor):
        while prefix.with_suffix(".hung").exists():
            time.sleep(0.1)
        fdatasync(descriptor)

    async def slow_fill(*arguments):
        while prefix.with_suffix(".slow").exists():  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        await fill(*arguments)

    os.fdatasync = hanging_sync
    Gaps.fill = slow_fill


if __name__ == "__main__":
    _, _, config, _, replica_id = sys.argv
    impair(Path(config).with_name(replica_id))
    sys.exit(main())

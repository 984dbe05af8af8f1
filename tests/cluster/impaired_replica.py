"""A replica that is impaired for as long as a file exists beside the configuration.

REPLICA.hung        its disk hangs
REPLICA.throttled   its disk is slow
REPLICA.lagging     it applies no entry
REPLICA.slow        its history does not arrive
"""

import asyncio
import os
import sys
import time
from pathlib import Path

from raftalloc.server.main import main
from raftalloc.service.fsm.event_log import Gaps
from raftalloc.service.peers.skipped_entries import SkipCoordinator


def impair(prefix):
    fdatasync = os.fdatasync
    fill = Gaps.fill

    def hanging_sync(descriptor):
        while prefix.with_suffix(".hung").exists():
            time.sleep(0.1)
        if prefix.with_suffix(".throttled").exists():
            time.sleep(0.7)
        fdatasync(descriptor)

    async def slow_fill(*arguments):
        while prefix.with_suffix(".slow").exists():  # noqa: ASYNC110
            await asyncio.sleep(0.1)
        await fill(*arguments)

    os.fdatasync = hanging_sync
    Gaps.fill = slow_fill
    SkipCoordinator.may_apply = lambda *_: not prefix.with_suffix(".lagging").exists()


if __name__ == "__main__":
    _, _, config, _, replica_id = sys.argv
    impair(Path(config).with_name(replica_id))
    sys.exit(main())

"""Power loss on a real file system: ext4 on a loop device, shut down without flushing."""

import os
import subprocess
import sys
import time

import pytest

from raftalloc.raft.wal.disk import SystemLogDisk
from raftalloc.raft.wal.journal import Journal
from tests.keys import with_and_without_encryption
from tests.raft.support.logs import IDENTITY
from tools.chaos.power import PowerDisk, run

WRITER = """
import asyncio, os, sys, time
from raftalloc.raft.wal.disk import SystemLogDisk
from raftalloc.raft.wal.journal import Journal
from raftalloc.raft.wal.segments import Identity
from raftalloc.security.keyring import Keyring

async def main():
    keyring = Keyring.parse(sys.argv[2])
    journal = Journal(SystemLogDisk(), sys.argv[1], Identity("group", "a"), token=os.urandom, keyring=keyring)
    durable = asyncio.Event()
    stopped = asyncio.Event()
    journal.on_durable = durable.set
    journal.on_fatal = lambda error: (stopped.set(), durable.set())
    while not stopped.is_set():
        for _ in range(3):
            journal.add(b"%d" % (journal.last_index + 1), journal.last_index + 1, 1)
        journal.sync()
        await durable.wait()
        durable.clear()
        print(journal.durable_index, time.monotonic_ns(), flush=True)

asyncio.run(main())
"""


@pytest.mark.slow
@with_and_without_encryption
def test_entries_reported_durable_survive_power_loss(power_disk: PowerDisk, keyring):
    directory = power_disk.mount / "raft"
    directory.mkdir()
    run("sync")
    before = 0
    for seconds in (0.3, 0.7, 0.5):
        with subprocess.Popen(
            [sys.executable, "-c", WRITER, str(directory), keyring.export()],
            stdout=subprocess.PIPE,
            text=True,
        ) as writer:
            assert writer.stdout is not None
            assert writer.stdout.readline(), "the writer did not start"
            time.sleep(seconds)
            began = time.monotonic_ns()
            power_disk.cut()
            lines = [line.split() for line in writer.stdout.read().splitlines()]
            # Ignore reports made during the shutdown. A concurrent sync can wrongly succeed,
            # because ext4 drops errors from converting unwritten extents. In a real outage it would
            # never return.
            reported = [int(index) for index, at in lines if int(at) < began]
        power_disk.unmount()
        power_disk.restore()
        journal = Journal(
            SystemLogDisk(), str(directory), IDENTITY, token=os.urandom, keyring=keyring
        )
        entries, last = journal[:], journal.last_index
        journal.close()
        assert reported[-1] > before
        assert last >= reported[-1]
        assert entries == [(b"%d" % index, index, 1) for index in range(1, last + 1)]
        before = last

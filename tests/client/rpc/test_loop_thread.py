"""A stopped loop leaves no thread that could outlive the interpreter."""

import psutil

from raftalloc.client.rpc.loop_thread import LoopThread


def test_thread_has_left_the_process_when_stop_returns():
    process = psutil.Process()
    for _ in range(200):
        loop = LoopThread()
        loop.stop()
        assert loop._thread.native_id not in [thread.id for thread in process.threads()]

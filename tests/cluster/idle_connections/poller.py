"""Queue for a slot, and wait in one long poll on a default channel: `poller.py ENDPOINT CA KEY CERTIFICATE`."""

import sys
from pathlib import Path

import grpc

from raftalloc.api.v1 import allocator_pb2, allocator_pb2_grpc, notices_pb2, notices_pb2_grpc

WAIT_MS = 600_000

if __name__ == "__main__":
    endpoint, *files = sys.argv[1:]
    credentials = grpc.ssl_channel_credentials(*(Path(each).read_bytes() for each in files))
    with grpc.secure_channel(endpoint, credentials) as channel:
        request = allocator_pb2.AllocateRequest(
            agent_id="poller", resources={"slot": 1000}, wait_ms=WAIT_MS
        )
        queued = allocator_pb2_grpc.AllocatorStub(channel).Allocate(request).queued
        poll = notices_pb2.WaitForGrantRequest(request_id=queued.request_id, wait_ms=WAIT_MS)
        pending = notices_pb2_grpc.NoticesStub(channel).WaitForGrant.future(poll)
        print("waiting", flush=True)
        print("granted", len(pending.result().allocations))

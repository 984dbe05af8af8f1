"""Like `lease_holder.py`, but with plain gRPC stubs, which reconnect only if their connection is closed.

Usage: plain_lease_holder.py TLS_DIRECTORY LEASE_SECONDS ENDPOINT...
"""

import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc

from raftalloc.api.v1 import allocator_pb2, allocator_pb2_grpc

ATTEMPT_TIMEOUT_S = 5
RETRY_S = 0.25


def renew(stub, request):
    """Retry until the lease is renewed. Raises if it has expired."""
    while True:
        try:
            return stub.Renew(request, timeout=ATTEMPT_TIMEOUT_S)
        except grpc.RpcError as error:
            if error.code() in (grpc.StatusCode.FAILED_PRECONDITION, grpc.StatusCode.NOT_FOUND):
                raise
            time.sleep(RETRY_S)


def keep(stub, allocation, interval_s, is_done):
    request = allocator_pb2.RenewRequest(
        allocation_id=allocation.id,
        agent_id=allocation.agent_id,
        fencing_token=allocation.fencing_token,
    )
    while not is_done.wait(interval_s):
        renew(stub, request)
    renew(stub, request)


def main(tls: str, lease_seconds: str, *endpoints: str) -> None:
    files = (Path(tls, name).read_bytes() for name in ("ca.pem", "client-key.pem", "client.pem"))
    credentials = grpc.ssl_channel_credentials(*files)
    request = allocator_pb2.AllocateRequest(
        agent_id="holder", resources={"cpu": 1000}, lease_ttl_ms=int(lease_seconds) * 1000
    )
    is_done = threading.Event()
    with ThreadPoolExecutor(len(endpoints)) as pool:
        keepers = []
        try:
            for endpoint in endpoints:
                stub = allocator_pb2_grpc.AllocatorStub(grpc.secure_channel(endpoint, credentials))
                (allocation,) = stub.Allocate(request, timeout=60).granted.allocations
                keepers.append(pool.submit(keep, stub, allocation, int(lease_seconds) / 3, is_done))
            print("holding", flush=True)
            sys.stdin.read()
        finally:
            is_done.set()
        for keeper in keepers:
            keeper.result()
    print(f"kept {len(keepers)}", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])

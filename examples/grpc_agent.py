"""Hold one browser for a while, using only the generated gRPC stubs. See docs/guides/grpc.md.

    python examples/grpc_agent.py INVITATION SECONDS [TLS_NAME]

TLS_NAME is a name in the certificate of every replica. The default suits a local cluster.
"""

import json
import signal
import socket
import sys
import threading
import time
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

import grpc

from raftalloc.api.v1 import allocator_pb2 as pb
from raftalloc.api.v1 import allocator_pb2_grpc, notices_pb2, notices_pb2_grpc, types_pb2

AGENT = "crawler-0"
LEASE_S = 15
WAIT_S = 600
RENEWAL_INTERVAL_S = LEASE_S / 3
DEADLINE_S = LEASE_S / 6
RETRY_PAUSE_S = 0.2
SERVICE_CONFIG = {
    "loadBalancingConfig": [{"round_robin": {}}],
    "healthCheckConfig": {"serviceName": ""},
}
CHANNEL_OPTIONS = [
    ("grpc.service_config", json.dumps(SERVICE_CONFIG)),
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.keepalive_timeout_ms", 10_000),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    ("grpc.max_receive_message_length", 64 << 20),
]
UNKNOWN_OUTCOMES = (
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.DEADLINE_EXCEEDED,
    grpc.StatusCode.INTERNAL,
)


def connect(invitation: dict[str, Any], tls_name: str) -> grpc.Channel:
    """Open one channel to all replicas. With a DNS name for them all, use `dns:///NAME:PORT` instead."""
    endpoints = (each.rpartition(":") for each in invitation["endpoints"])
    addresses = (f"{socket.gethostbyname(host)}:{port}" for host, _, port in endpoints)
    pems = (invitation[name].encode() for name in ("ca", "key", "certificate"))
    options = [*CHANNEL_OPTIONS, ("grpc.ssl_target_name_override", tls_name)]
    return grpc.secure_channel(
        f"ipv4:{','.join(addresses)}", grpc.ssl_channel_credentials(*pems), options
    )


def retry_pause_s(error: grpc.RpcError) -> float | None:
    """Return the seconds to wait before repeating a failed call, or None if its result is final."""
    trailers = dict(error.trailing_metadata() or ())
    if "raftalloc-retry-after-ms" in trailers:
        return int(trailers["raftalloc-retry-after-ms"]) / 1000
    return RETRY_PAUSE_S if error.code() in UNKNOWN_OUTCOMES else None


def rejection_code(error: grpc.RpcError) -> str:
    trailers = dict(error.trailing_metadata() or ())
    return types_pb2.Rejection.FromString(trailers.get("raftalloc-rejection-bin", b"")).code


def call(method: Callable[..., Any], request: Any, *, within_s: float = LEASE_S) -> Any:
    """Repeat a call until it has a final result, for at most `within_s` seconds."""
    ends_at = time.monotonic() + within_s
    while True:
        try:
            return method(request, timeout=min(DEADLINE_S, ends_at - time.monotonic()))
        except grpc.RpcError as error:
            pause_s = retry_pause_s(error)
            if pause_s is None or time.monotonic() + pause_s >= ends_at:
                raise
            time.sleep(pause_s)


class Agent:
    """Requests, keeps and releases one grant."""

    def __init__(self, channel: grpc.Channel) -> None:
        self.allocator = allocator_pb2_grpc.AllocatorStub(channel)
        self.notices = notices_pb2_grpc.NoticesStub(channel)

    def acquire(self, resources: dict[str, int]) -> types_pb2.Allocation:
        request = pb.AllocateRequest(
            agent_id=AGENT,
            resources=resources,
            lease_ttl_ms=LEASE_S * 1000,
            wait_ms=WAIT_S * 1000,
            renews_wait=True,
            idempotency=types_pb2.Idempotency(key=uuid.uuid4().hex),
        )
        response = call(self.allocator.Allocate, request)
        if response.HasField("rejected"):
            sys.exit(f"rejected: {response.rejected.message}")
        if response.HasField("granted"):
            return response.granted.allocations[0]
        try:
            print(f"waiting at position {response.queued.position}", flush=True)
            return self.wait_for_grant(response.queued.request_id)
        except KeyboardInterrupt:
            self.withdraw(response.queued.request_id)
            raise

    def wait_for_grant(self, request_id: int) -> types_pb2.Allocation:
        """Alternate between a long poll and a renewal of the place in the queue."""
        poll = notices_pb2.WaitForGrantRequest(
            request_id=request_id, wait_ms=round(RENEWAL_INTERVAL_S * 1000)
        )
        while True:
            try:
                response = self.notices.WaitForGrant(poll, timeout=RENEWAL_INTERVAL_S + DEADLINE_S)
            except grpc.RpcError as error:
                if (pause_s := retry_pause_s(error)) is None:
                    raise
                time.sleep(pause_s)
            else:
                if response.allocations:
                    return response.allocations[0]
                if not response.pending:
                    ended = call(self.allocator.Get, pb.GetRequest(id=request_id)).allocation
                    sys.exit(f"not granted: {ended.end_reason}")
            try:
                renewal = pb.RenewWaitRequest(request_id=request_id, agent_id=AGENT)
                call(self.allocator.RenewWait, renewal)
            except grpc.RpcError as error:
                # After NOT_WAITING, the next poll tells a grant from an end.
                if retry_pause_s(error) is None and rejection_code(error) != "NOT_WAITING":
                    raise

    def withdraw(self, request_id: int) -> None:
        try:
            call(self.allocator.Cancel, pb.CancelRequest(request_id=request_id, agent_id=AGENT))
        except grpc.RpcError as error:
            if rejection_code(error) != "NOT_WAITING":
                raise
            poll = notices_pb2.WaitForGrantRequest(request_id=request_id)
            for grant in call(self.notices.WaitForGrant, poll).allocations:
                self.release(grant)

    def hold(self, grant: types_pb2.Allocation, work: Callable[[threading.Event], object]) -> None:
        """Run `work` under the lease. It must return as soon as its event is set."""
        stop = threading.Event()
        worker = threading.Thread(target=work, args=(stop,))
        try:
            sent_at = self.renew(
                grant, LEASE_S
            )  # The lease started at the grant, not at the reply.
            worker.start()
            while True:
                worker.join(sent_at + RENEWAL_INTERVAL_S - time.monotonic())
                if not worker.is_alive():
                    return
                sent_at = self.renew(grant, sent_at + LEASE_S - time.monotonic())
        finally:
            stop.set()
            if worker.is_alive():
                worker.join()
            self.release(grant)

    def renew(self, grant: types_pb2.Allocation, within_s: float) -> float:
        """Return the time from which the lease is certain to last another period."""
        sent_at = time.monotonic()
        request = pb.RenewRequest(
            allocation_id=grant.id, fencing_token=grant.fencing_token, agent_id=AGENT
        )
        renewed = call(self.allocator.Renew, request, within_s=within_s).allocation
        if renewed.preempt_ms:
            sys.exit("preempted")
        return sent_at

    def release(self, grant: types_pb2.Allocation) -> None:
        request = pb.ReleaseRequest(
            allocation_id=grant.id, fencing_token=grant.fencing_token, agent_id=AGENT
        )
        try:
            call(self.allocator.Release, request)
        except grpc.RpcError as error:
            # An earlier attempt may have released it.
            if rejection_code(error) not in ("ALREADY_ENDED", "LEASE_EXPIRED"):
                raise


def main(invitation: str, seconds: str, tls_name: str = "localhost") -> None:
    with connect(json.loads(Path(invitation).read_text(encoding="utf-8")), tls_name) as channel:
        agent = Agent(channel)
        grant = agent.acquire({"browser": 1000})

        def work(stop: threading.Event) -> None:
            print(f"holding allocation {grant.id}", flush=True)
            stop.wait(float(seconds))

        agent.hold(grant, work)
        print("released")


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    main(*sys.argv[1:])

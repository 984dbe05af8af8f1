"""Hold one lease through each endpoint until stdin closes.

Usage: lease_holder.py TLS_DIRECTORY LEASE_SECONDS ENDPOINT...
"""

import sys
from contextlib import ExitStack

from raftalloc import SyncResourceManager


def main(tls: str, lease_seconds: str, *endpoints: str) -> None:
    with ExitStack() as stack:
        managers = [
            stack.enter_context(SyncResourceManager(endpoints=[endpoint], tls=tls, timeout=60))
            for endpoint in endpoints
        ]
        allocations = [
            stack.enter_context(
                each.acquire(cpu=1, agent_id="holder", lease_ttl=int(lease_seconds))
            )
            for each in managers
        ]
        print("holding", flush=True)
        sys.stdin.read()
        for allocation in allocations:
            allocation.renew()  # Raises if the lease has expired.
        print(f"kept {len(allocations)}", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])

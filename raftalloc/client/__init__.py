"""Asynchronous client of the gRPC API. Start with `client.Client`.

Layers, highest first:

    handles    allocation and reservation objects, lease renewal, rebalancing
    client     `Client`, with one attribute per gRPC service
    stubs      one method per RPC
    batching   coalescing of concurrent calls
    rpc        retries, leader routing, idempotency sessions and transport
    model      request and result types, and unit conversion

Each message and each log entry has a fixed cost, so the protocol keeps both rare. A manager keeps
one `Follow` long poll open. The leader adds the grants of the manager's session to it and removes
its releases, so acquiring and releasing take one exchange each. Any message shows that the
connection works, so a client that renews leases sends no pings. Renewals and heartbeats wait up to
1% of their deadline to share a log entry. After a reconnection, clients repeat long polls with a
random delay, and the replica paces them so that Raft keeps running.
"""

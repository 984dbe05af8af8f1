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

The local default
-----------------

`manager/placed_request.py` sends the host name in `AllocateRequest.local`, and the leader adds an ordinary
constraint in `server/convert/local_requests.py` before it proposes the command. A reply that is rejected or
queued says whether it did, so the client can name `local=False` and detect a nested deadlock. If a change of
the fleet places a retry differently, `server/servicers/local_replies.py` returns the first attempt's outcome.

Ends in listings
----------------

The replica states an allocation's earliest drain deadline or maintenance in its `outage` field
(`server/servicers/outages.py`), so the CLI and the web UI read no nodes to show its end. The field covers only
the suppliers that the caller could read with `ListNodes`, so a renewal or resize omits it without the `view`
permission.

`allocation list` reads the nodes of GPU allocations to name their cards. It reads up to 16 singly, or 4 of a
past state. For more, it pages through the fleet until it has found all.
"""

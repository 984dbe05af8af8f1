"""Asynchronous client of the gRPC API. Start with `client.Client`.

Layers, highest first:

    handles    allocation and reservation objects, lease renewal, rebalancing
    client     `Client`, with one attribute per gRPC service
    stubs      one method per RPC
    batching   coalescing of concurrent calls and watches
    rpc        retries, leader routing, idempotency sessions and transport
    model      request and result types, and unit conversion
"""

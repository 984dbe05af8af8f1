"""Typed stubs with one class per gRPC service and one method per RPC.

Start with `allocator`; the other services are in `services`.
"""

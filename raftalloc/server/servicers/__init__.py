"""RPC handlers, one module per API service. The proto files document each method.

Start with `allocator`. Writes go through `writer`, and reads of past states through `historical`.
"""

"""The gRPC messages and stubs.

`v1` is generated from protos/ by scripts/protos and committed; read and edit the .proto files
instead. `unparsed` provides variants of the batch messages that defer parsing.
"""

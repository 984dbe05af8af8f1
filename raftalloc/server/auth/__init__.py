"""Authenticate and authorize calls, and keep other tenants' data out of the replies.

Without a token, the `token_grpc` port serves only gRPC health checks and reflection. The Python
client never sends a token beyond loopback without TLS.
"""

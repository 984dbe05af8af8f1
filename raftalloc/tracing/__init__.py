"""Distributed tracing with OpenTelemetry, shared by clients and replicas.

Only `switch` may be imported eagerly. The other modules need the `otel` extra.
"""

"""Assemble a replica from its storage, Raft, service and API components.

Start with `replica.open_replica`. `components` builds everything below the API.
"""

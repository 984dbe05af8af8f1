"""Allocations over HTTP, as `openapi.yaml` describes them.

The cluster has all the state, so any call may go to any proxy. `routes` dispatches a call, and
`lifecycle` makes its RPCs with the caller's token. A caller renews for itself, and learns of a notice
from the reply.
"""

"""The gRPC and HTTP servers, and the path from an incoming call to its servicer.

Start with `dispatch`, which applies the `interceptors` and either handles a call locally or uses
`forward` to send it to the leader.
"""

"""`raftalloc mcp`: resource tools for coding agents, over the Model Context Protocol.

The server holds a coding agent's leases through a `ResourceManager`. It cannot stop a job, so it only
reports a loss.
"""

"""`raftalloc mcp`: resource tools for coding agents, over the Model Context Protocol."""

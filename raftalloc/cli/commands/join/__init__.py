"""The commands that let another user or machine join a cluster."""

"""Authenticate and authorize calls, and keep other tenants' data out of the replies."""

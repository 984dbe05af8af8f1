"""The stubs package."""

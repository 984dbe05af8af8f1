"""The fastpath package."""

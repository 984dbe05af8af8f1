"""The reads package."""

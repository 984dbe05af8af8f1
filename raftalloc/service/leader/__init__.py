"""The leader package."""

"""The handles package."""

"""The quota package."""

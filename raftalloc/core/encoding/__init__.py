"""The encoding package."""

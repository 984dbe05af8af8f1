"""The convert package."""

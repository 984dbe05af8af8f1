"""The fairshare package."""

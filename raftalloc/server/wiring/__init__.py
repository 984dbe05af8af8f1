"""The wiring package."""

"""Adapters for other software. Each uses the public API and is installed as an extra."""

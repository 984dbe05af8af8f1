"""Pools and their order history."""

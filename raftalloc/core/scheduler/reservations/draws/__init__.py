"""Draws: allocations that take their capacity from an open reservation."""

"""Conditional writes to pods and Jobs."""

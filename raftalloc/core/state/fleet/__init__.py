"""Nodes and providers, their capacity and the indexes that placement uses."""

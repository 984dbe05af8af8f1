"""Nodes, pools and drains."""

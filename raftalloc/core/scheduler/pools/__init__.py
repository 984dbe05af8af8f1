"""Elastic pool sizing: how many nodes each pool should have."""

"""Prices, costs and the usage that providers bill."""

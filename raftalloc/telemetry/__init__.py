"""Replica observability: start with `metrics` or `logs`. `observers` isolates their errors."""

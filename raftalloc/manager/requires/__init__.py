"""The holds that outlast a call of a `requires` function."""

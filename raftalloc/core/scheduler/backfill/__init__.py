"""Backfill: planned starts, and the requests that may overtake them."""

"""Pending requests, their buckets and their planned starts."""

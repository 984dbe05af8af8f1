"""Translate API messages to core commands, and core records to API messages.

Start with `requests`, `responses` and the table in `write_rpcs`. The batch modules perform the same
conversions on whole columns.
"""

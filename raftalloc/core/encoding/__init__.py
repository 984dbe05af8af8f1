"""Columnar representation of commands, events and other records.

Start with `layout`, which derives columns from a dataclass. `blocks` works on those columns without
creating objects.
"""

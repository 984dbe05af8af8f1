"""Domain-independent data structures over numpy integer columns.

Start with `table` (struct-of-arrays storage) and `columns` (its compact encoding).
"""

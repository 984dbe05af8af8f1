"""Combine concurrent calls into fewer RPCs, transparently to callers.

Start with `writes`; `columns` holds its encoding. `reads` batches Get calls.
"""

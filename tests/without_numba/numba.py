"""On PYTHONPATH, this keeps a replica from loading the compiled fast path."""

raise ImportError

"""Show a key only the models that it may call."""

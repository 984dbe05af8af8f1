"""The columnar package."""

"""The codec package."""

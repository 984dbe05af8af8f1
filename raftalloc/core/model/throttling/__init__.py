"""The commands and events of rate limits."""

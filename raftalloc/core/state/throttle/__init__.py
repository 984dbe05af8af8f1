"""Rate limits, their holders and their billing."""

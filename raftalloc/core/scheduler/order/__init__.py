"""Queue order: which pending request goes first."""

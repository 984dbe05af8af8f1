"""Edit the price list, which is a history that only grows."""

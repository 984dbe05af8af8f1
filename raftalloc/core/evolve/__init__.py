"""The evolve package."""

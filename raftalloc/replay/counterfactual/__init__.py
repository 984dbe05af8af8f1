"""The counterfactual package."""

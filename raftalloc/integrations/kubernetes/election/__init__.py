"""Leader election among the instances of the controller."""

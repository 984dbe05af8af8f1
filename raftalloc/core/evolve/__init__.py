"""Event handlers that change the state. Start with `dispatch.evolve`."""

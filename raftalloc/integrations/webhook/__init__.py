"""Post alerts about budgets, providers, nodes, reservations and keys to a chat."""

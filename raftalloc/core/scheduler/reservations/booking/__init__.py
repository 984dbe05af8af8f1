"""Choose the nodes and the window of a new reservation."""

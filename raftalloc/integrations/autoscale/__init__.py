"""Create and delete the machines of elastic pools, through a command or a webhook."""

"""Work queues, watches and the running of components."""

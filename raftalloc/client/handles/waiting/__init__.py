"""Join the queue, keep a place in it, and learn of the grant."""

"""The preemption package."""

from raftalloc.core.preemption.rules1.search import try_preempt

__all__ = ["try_preempt"]

"""Access control, the audit trail, recovery and restores."""

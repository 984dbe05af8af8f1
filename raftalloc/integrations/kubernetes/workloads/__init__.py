"""Form gangs from pod groups and Jobs, and requeue them as a whole."""

"""Access control rules: the roles that a principal holds, and the part of the cluster it sees."""

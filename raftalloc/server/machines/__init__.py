"""Fit discovery reports to the fleet before they are proposed, under any rules version."""

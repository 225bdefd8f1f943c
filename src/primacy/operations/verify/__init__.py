"""The comparison of a cluster's copies: its job, its side process and its schedule."""

"""Elections on a small simulated network, for the election lab and `primacy compare`."""

"""The TCP router that forwards clients to the primary or to a replica."""

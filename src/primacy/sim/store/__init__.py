"""Simulated members and clients of the embedded store."""

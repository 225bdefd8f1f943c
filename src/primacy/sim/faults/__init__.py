"""Fault injection for the simulator."""

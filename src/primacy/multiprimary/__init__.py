"""Asynchronous links between clusters that all accept writes."""

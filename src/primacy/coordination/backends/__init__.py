"""Locks and key-value stores on outside services. `coordination.connect` opens them by URL."""

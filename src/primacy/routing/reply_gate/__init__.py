"""Holds a PostgreSQL primary's replies after an interrupted commit. `gate.py` explains how."""

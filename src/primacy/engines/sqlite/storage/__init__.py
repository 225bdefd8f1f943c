"""Turns transactions into log records (`writer.py`) and records back into rows (`applier.py`)."""

"""Restore in place: the job, and the work that it orders from a data node."""

"""Serves the Hrana protocol of libSQL over HTTP, in front of the SQLite engine."""

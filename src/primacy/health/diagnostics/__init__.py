"""Collects logs and the output of programs, for `primacy logs` and `primacy report`."""

"""The directory that `primacy exec` and `primacy.redirect` put on PYTHONPATH."""

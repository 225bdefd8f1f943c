"""The connections that `primacy.connect` returns for a sharded database."""

"""The `primacy` command-line program."""

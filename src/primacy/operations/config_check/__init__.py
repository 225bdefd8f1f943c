"""Has every node check the files and addresses that a new configuration names."""

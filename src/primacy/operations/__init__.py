"""Work on a running cluster, such as backups, restores, upgrades and changes of its nodes."""

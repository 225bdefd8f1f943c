"""The pull protocol, by which a replica fetches the log and reports its progress."""

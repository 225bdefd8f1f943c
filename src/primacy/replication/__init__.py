"""Engine-independent replication: the promotion rule, cluster records, the log and its protocol."""

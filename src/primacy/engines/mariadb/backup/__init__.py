"""Base backups, binary log archiving and point-in-time recovery, shared with MySQL."""

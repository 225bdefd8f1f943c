"""Base backups, log archiving and point-in-time recovery."""

"""Base backups, WAL archiving and point-in-time recovery for PostgreSQL."""

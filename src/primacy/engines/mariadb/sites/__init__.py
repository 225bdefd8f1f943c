"""A MariaDB server as one of several linked sites. See `docs/topics/sites.md`."""

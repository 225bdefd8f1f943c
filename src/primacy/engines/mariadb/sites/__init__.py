"""A MariaDB server as one of several linked sites. See `docs/guides/mariadb-sites.md`."""

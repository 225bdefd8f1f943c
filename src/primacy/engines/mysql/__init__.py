"""The MySQL engine. It extends the classes of `engines/mariadb` where the servers differ."""

"""The MariaDB engine, and the code that the MySQL engine shares with it."""

"""Several clusters used as one database."""

"""Routes INSERT, UPDATE, DELETE and DDL."""

"""Routes INSERT, UPDATE and DELETE."""

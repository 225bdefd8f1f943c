"""The PostgreSQL engine. docs/protocols/postgresql.md explains how it keeps the guarantees."""

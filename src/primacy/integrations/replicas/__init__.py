"""Read scaling for SQLAlchemy and Django on every engine. See docs/guides/read-scaling.md."""

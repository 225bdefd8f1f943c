"""Read scaling for SQLAlchemy and Django on every engine. See docs/topics/replicas.md."""

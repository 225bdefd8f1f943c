"""One `EngineAdapter` for each database engine."""

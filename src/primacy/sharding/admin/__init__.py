"""Operations on a sharded database: its shards, its tables and its status."""

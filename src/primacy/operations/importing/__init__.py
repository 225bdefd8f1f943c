"""`primacy import`: moves a PostgreSQL database into a running cluster, without a superuser."""

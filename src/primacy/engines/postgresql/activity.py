"""Reads the clients' sessions from `pg_stat_activity`."""

import msgspec

from primacy.engines.activity import LISTED_MAX, LONG_S, Activity
from primacy.engines.postgresql.connection import Pool
from primacy.engines.postgresql.settings import APPLICATION

# Builds an `Activity` as JSON. A `datconnlimit` of -2 marks a database whose DROP was interrupted.
_ACTIVITY = f"""
WITH clients AS (
    SELECT pid::text AS session, coalesce(usename::text, '') AS "user",
        coalesce(state, '') AS state,
        extract(epoch FROM clock_timestamp() - xact_start)::float8 AS age_s
    FROM pg_stat_activity
    WHERE backend_type = 'client backend' AND application_name <> '{APPLICATION}'
), oldest AS (SELECT * FROM clients WHERE age_s >= {LONG_S} ORDER BY age_s DESC LIMIT {LISTED_MAX})
SELECT json_build_object(
    'version', 'PostgreSQL ' || split_part(current_setting('server_version'), ' ', 1),
    'connections', (SELECT count(*) FROM clients),
    'id_ages', (SELECT json_build_object(
        'transaction', max(age(datfrozenxid)), 'multixact', max(mxid_age(datminmxid)))
        FROM pg_database WHERE datconnlimit <> -2),
    'long_transactions', (SELECT coalesce(json_agg(oldest ORDER BY age_s DESC), '[]') FROM oldest)
)::text
"""


async def read_activity(pool: Pool) -> Activity:
    return msgspec.json.decode(await pool.value(_ACTIVITY), type=Activity)

"""Other values than the defaults, and writes and queries whose results depend on them."""

import re
import shutil
import subprocess
from fnmatch import fnmatchcase
from pathlib import Path
from types import SimpleNamespace

from primacy.engines.mariadb import variables
from primacy.engines.postgresql.backup import parameters

TESTDATA = Path(__file__).with_name("testdata")


def unclassified(engine, connection):
    """The settings in the server's own list that nobody has decided about."""
    if engine == "postgresql":
        query, others = "SELECT name FROM pg_settings", "other_parameters.txt"
        is_used = {*parameters.RECORDED, *parameters.FROM_CONFIGURATION}.__contains__
    else:
        query, others = "SHOW GLOBAL VARIABLES", "other_variables.txt"

        def is_used(name):
            is_recorded = name in {*variables.RECORDED, variables.ZONE}
            return is_recorded or variables.is_from_configuration(name)

    listed = re.sub(r"#.*", "", (TESTDATA / others).read_text()).split()
    assert not [each for each in listed if is_used(each)]
    (cursor := connection.cursor()).execute(query)
    names = [row[0] for row in cursor.fetchall() if not is_used(row[0])]
    assert len(names) > 300
    return [name for name in names if not any(fnmatchcase(name, each) for each in listed)]


def words(text):
    return text.split()


VARIABLES = dict(
    each.split("=", 1)
    for each in words("""
    alter_algorithm=COPY aria_page_checksum=OFF automatic_sp_privileges=OFF
    block_encryption_mode=aes-256-ecb character_set_server=latin1 column_compression_threshold=10
    column_compression_zlib_level=1 column_compression_zlib_strategy=RLE
    column_compression_zlib_wrap=ON cte_max_recursion_depth=5000 default_regex_flags=DOTALL
    default_week_format=3 div_precision_increment=9 explicit_defaults_for_timestamp=OFF
    ft_max_word_len=20 ft_min_word_len=2 ft_query_expansion_limit=5 group_concat_max_len=40
    innodb_autoinc_lock_mode=0 innodb_checksum_algorithm=crc32 innodb_compression_level=1
    innodb_data_file_path=ibdata1:16M:autoextend innodb_default_row_format=compact
    innodb_fill_factor=60 innodb_ft_cache_size=4000000 innodb_ft_enable_stopword=OFF
    innodb_ft_max_token_size=12 innodb_ft_min_token_size=2 innodb_ft_result_cache_limit=9000000
    innodb_ft_total_cache_size=64000000 innodb_instant_alter_column_allowed=never
    innodb_page_size=8192 innodb_sort_buffer_size=131072 innodb_stats_persistent=OFF
    lower_case_table_names=1 max_heap_table_size=1048576 max_points_in_geometry=100000
    max_recursive_iterations=5000 max_sort_length=64 max_sp_recursion_depth=20
    myisam_data_pointer_size=4 mysql56_temporal_format=OFF ngram_token_size=3 old_alter_table=ON
    old_mode=NO_PROGRESS_INFO partial_revokes=ON password_history=2 password_reuse_interval=3
    regexp_stack_limit=16000000 regexp_time_limit=64 restrict_fk_on_non_standard_key=OFF
    slave_ddl_exec_mode=STRICT slave_type_conversions=ALL_NON_LOSSY sort_buffer_size=4194304
    standard_compliant_cte=OFF system_versioning_alter_history=KEEP temptable_max_mmap=1048576
    temptable_max_ram=33554432 thread_stack=2097152 tmp_disk_table_size=1073741824
    updatable_views_with_limit=NO windowing_use_high_precision=OFF xa_detach_on_prepare=OFF
    caching_sha2_password_digest_rounds=6000 innodb_compression_default=ON
    innodb_native_foreign_keys=ON innodb_optimize_fulltext_only=ON
    replica_type_conversions=ALL_NON_LOSSY mhnsw_default_distance=cosine mhnsw_default_m=9
    mhnsw_ef_search=30 max_tmp_session_space_usage=2199023255552
    max_tmp_total_space_usage=2199023255552 innodb_ddl_buffer_size=2097152
""")
)
NOT_VARIED = set(
    words("""
    aria_block_size authentication_policy character_set_collations collation_server
    default_storage_engine default_tmp_storage_engine enforce_storage_engine ft_boolean_syntax
    innodb_compression_algorithm innodb_file_per_table innodb_ft_server_stopword_table
    innodb_ft_user_stopword_table innodb_undo_tablespaces myisam_block_size old old_passwords
    time_zone
""")
)
"""Their other values need a plugin, a table or another setting, or primacy sets them."""


PROGRAMS = {
    "server": "mariadbd",
    "install_db": "mariadb-install-db",
    "backup": "mariadb-backup",
    "binlog": "mariadb-binlog",
    "client": "mariadb",
}


def binlog_section(engine, rng, outside, chosen):
    if engine == "mysql":
        chosen |= {"innodb_directories": str(outside), "performance_schema": "OFF"}
    elif "old_alter_table" in chosen:  # On MariaDB it is another name of alter_algorithm.
        del chosen["old_alter_table"]
    # A MariaDB cluster does not look for its programs on PATH.
    programs = {key: shutil.which(name) for key, name in PROGRAMS.items() if engine == "mariadb"}
    return {"binlog_format": rng.choice(["row", "mixed"]), **programs}


def binlog_writes(engine, table):
    ngram = "WITH PARSER ngram" * (engine == "mysql")
    srid = "SRID 0" * (engine == "mysql")
    # MySQL's numbers depend on its threads if the key changes, and otherwise on its buffer.
    numbering = [
        f"CREATE TABLE {table}_many WITH RECURSIVE s(n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM s"
        " WHERE n < 199) SELECT a.n * 200 + b.n AS n, MD5(a.n) AS name FROM s a, s b",
        f"ALTER TABLE {table}_many ADD id int AUTO_INCREMENT PRIMARY KEY, ALGORITHM = INPLACE",
        f"ALTER TABLE {table}_many MODIFY id int NOT NULL",
        f"ALTER TABLE {table}_many ADD place int AUTO_INCREMENT UNIQUE, ALGORITHM = INPLACE",
    ]
    return [
        *(numbering if engine == "mysql" else ()),
        f"CREATE TABLE {table.title()}_Case (id int PRIMARY KEY)",
        f"CREATE TABLE {table}_engine (id int PRIMARY KEY) ENGINE = MyISAM",
        f"CREATE TABLE `{table}` (id int PRIMARY KEY AUTO_INCREMENT, title varchar(100), body text,"
        f" at timestamp DEFAULT '2020-01-01', day date, spot point NOT NULL {srid}, n int,"
        " third decimal(30, 12) AS (n / 3) STORED, KEY (third), UNIQUE (n), SPATIAL (spot),"
        f" FULLTEXT (title), FULLTEXT (body) {ngram})",
        *(
            f"INSERT INTO `{table}` (title, body, day, spot, n) VALUES ('about tv number{n}',"
            f" 'extraordinarily abcdef', '2021-01-0{n}', POINT({n}, {n}), {n})"
            for n in (1, 2, 4)
        ),
        f"ALTER TABLE `{table}` ADD ratio decimal(30, 12), ADD note text, ADD week int",
        f"UPDATE `{table}` SET ratio = n / 7, week = WEEK(day)",
        "SET sql_mode = ''",  # Otherwise a result that is cut short is an error.
        f"CREATE TABLE {table}_joined SELECT GROUP_CONCAT(title ORDER BY id) AS t FROM `{table}`",
        f"CREATE TABLE {table}_near (id int PRIMARY KEY"
        " /*M!110700 , v VECTOR(2) NOT NULL, VECTOR INDEX (v) */)",
        f"INSERT INTO {table}_near VALUES (1 /*M!110700 , VEC_FromText('[1, 2]') */),"
        " (2 /*M!110700 , VEC_FromText('[9, 9]') */)",
        f"CREATE FUNCTION {table}_twice(n int) RETURNS int DETERMINISTIC RETURN 2 * n",
        f"CREATE EVENT {table}_event ON SCHEDULE EVERY 1 SECOND DO DELETE FROM `{table}`",
    ]


def binlog_questions(table):
    terms = ("tv", "about", "number2", "extraordinarily", "abc", "ab")
    count = f"SELECT count(*) FROM `{table}`"
    return [
        *(
            f"{count} WHERE MATCH ({column}) AGAINST ('{word}' IN BOOLEAN MODE)"
            for word in terms
            for column in ("title", "body")
        ),
        f"SELECT id, third FROM `{table}` FORCE INDEX (third) WHERE third > 0.5 ORDER BY third",
        f"SELECT id FROM `{table}` FORCE INDEX (n) WHERE n = 2",
        f"SELECT id FROM {table}_near"
        " /*M!110700 ORDER BY VEC_DISTANCE(v, VEC_FromText('[1, 1]')) */ LIMIT 1",
        f"{count} WHERE MBRContains(ST_GeomFromText('POLYGON((0 0, 3 0, 3 3, 0 3, 0 0))'), spot)",
    ]


def binlog_outside(engine, outside):
    compress = ["SET GLOBAL log_bin_compress = ON, log_bin_compress_min_len = 10"]
    return [
        f"CREATE TABLE elsewhere (id int PRIMARY KEY) DATA DIRECTORY = '{outside}', COMMENT 'x'",
        *compress * (engine == "mariadb"),
        "CREATE TABLE elsewhere_parts (id int PRIMARY KEY) PARTITION BY HASH (id)"
        f" (PARTITION p DATA DIRECTORY '{outside}', PARTITION q)",
        "INSERT INTO elsewhere VALUES (7)",
    ]


def binlog_dump(cluster, fetch):
    listing = (
        "SELECT TABLE_NAME, ENGINE, ROW_FORMAT, TABLE_COLLATION FROM information_schema.TABLES"
        " WHERE TABLE_SCHEMA = 'app' AND TABLE_NAME NOT LIKE 'elsewhere%' ORDER BY 1"
    )
    names = [row[0] for row in fetch(cluster, [listing])[listing]]
    forms = ("SHOW CREATE TABLE `{}`", "SELECT * FROM `{}` ORDER BY 1")
    programs = (
        f"SELECT {kind}_NAME, SQL_MODE FROM information_schema.{kind}S"
        f" WHERE {kind}_SCHEMA = 'app' ORDER BY 1"
        for kind in ("ROUTINE", "EVENT")
    )
    tables = (form.format(name) for name in names for form in forms)
    return fetch(cluster, [listing, *tables, *programs])


def binlog_warnings(warnings):
    assert [each for each in warnings if "changed at about the time" not in each] == []


BINLOG = SimpleNamespace(
    values=VARIABLES,
    always={
        "innodb_ft_min_token_size",
        "ngram_token_size",
        "div_precision_increment",
        "mhnsw_default_distance",
        "innodb_ddl_buffer_size",
    },
    for_clients={"sql_mode": "PIPES_AS_CONCAT", "default_time_zone": "+09:00"},
    clients_question="SELECT @@global.sql_mode, @@global.time_zone, @@character_set_server",
    section=binlog_section,
    writes=binlog_writes,
    change=[
        "SET GLOBAL innodb_default_row_format = redundant",
        "SET GLOBAL div_precision_increment = 1, SESSION div_precision_increment = 1",
    ],
    questions=binlog_questions,
    reach_outside=binlog_outside,
    dump=binlog_dump,
    check_warnings=binlog_warnings,
)

PARAMETERS = dict(
    each.split("=", 1)
    for each in words("""
    track_commit_timestamp=on max_connections=150 max_locks_per_transaction=2000
    max_prepared_transactions=1500 max_replication_slots=50 max_active_replication_origins=50
    default_text_search_config=simple default_toast_compression=lz4 wal_compression=pglz
    gin_pending_list_limit=64 datestyle=German timezone=Asia/Tokyo intervalstyle=iso_8601
    extra_float_digits=-3 bytea_output=escape array_nulls=off transform_null_equals=on
    wal_level=replica wal_skip_threshold=0 vacuum_freeze_min_age=0 xmloption=document
""")
)


def postgresql_writes(engine, table):
    del engine
    methods = {"btree": "n", "hash": "title", "gin": "words", "gist": "spot", "spgist": "spot"}
    return [
        f"CREATE TABLE {table} (n int, title text, words tsvector, spot point, at timestamptz)",
        *(f"CREATE INDEX ON {table} USING {how} ({what})" for how, what in methods.items()),
        f"CREATE INDEX ON {table} USING brin (at)",
        f"INSERT INTO {table} SELECT n, repeat('about', n * 5), to_tsvector('about tvs ' || n),"
        " point(n, n), '2021-02-03 04:05' FROM generate_series(1, 300) AS n",
        f"VACUUM {table}",
        f"SELECT pg_replication_origin_advance('{table}' || n, '1/1') FROM (SELECT n,"
        f" pg_replication_origin_create('{table}' || n) FROM generate_series(1, 5) n OFFSET 0) o",
    ]


def postgresql_questions(table):
    conditions = (
        *("n = 7", "title = 'aboutaboutaboutaboutabout'", "words @@ to_tsquery('tvs')"),
        *("spot <@ box '0,0,9,9'", "spot ~= point(4, 4)", "at > '2021-01-01'"),
    )
    return [
        "SELECT set_config('enable_seqscan', 'off', false)",
        *(f"SELECT count(*) FROM {table} WHERE {each}" for each in conditions),
        f"SELECT max(pg_xact_commit_timestamp(xmin)) FROM {table}",
    ]


def postgresql_outside(engine, outside):
    del engine
    (space := outside / "space").mkdir()
    shutil.chown(space, "nobody")
    return [
        f"CREATE TABLESPACE \"fast one\" LOCATION '{space}'",
        'CREATE TABLE elsewhere (id int PRIMARY KEY USING INDEX TABLESPACE "fast one")'
        ' TABLESPACE "fast one"',
        "INSERT INTO elsewhere VALUES (7)",
        'CREATE DATABASE moved TABLESPACE "fast one"',
        "CREATE UNLOGGED TABLE cache AS SELECT 1 AS n",
    ]


def postgresql_dump(cluster, fetch):
    del fetch
    socket = min((cluster.config.state_dir(cluster.primary) / "run/postgresql").glob(".s.PGSQL.*"))
    argv = [shutil.which("pg_dump"), "-h", socket.parent, "-p", Path(socket).suffix[1:]]
    argv += ["-U", "postgres", "--no-tablespaces", "--no-unlogged-table-data", "app"]
    return re.sub(r"(?m)^\\(un)?restrict .*", "", subprocess.check_output(argv, text=True))


def postgresql_warnings(warnings):
    assert warnings == [
        "the contents of these tablespaces are now in pg_default: fast one",
        "unlogged tables are empty: app.public.cache",
    ]


POSTGRESQL = SimpleNamespace(
    for_clients={"timezone": "Asia/Tokyo", "datestyle": "ISO, DMY"},
    clients_question="SELECT '1/2/2020 UTC'::timestamptz::text",
    values=PARAMETERS,
    always={"track_commit_timestamp"},
    section=lambda *_: {},
    writes=postgresql_writes,
    change=[],
    questions=postgresql_questions,
    reach_outside=postgresql_outside,
    dump=postgresql_dump,
    check_warnings=postgresql_warnings,
)

-- What a provider's superuser sets up.
CREATE ROLE admin LOGIN CREATEDB CREATEROLE REPLICATION PASSWORD 'admin-secret';
CREATE ROLE web LOGIN PASSWORD 'web-secret';
CREATE ROLE accountant;
GRANT accountant, pg_monitor, pg_read_server_files TO admin;
CREATE DATABASE shop OWNER admin;
ALTER DATABASE shop SET TimeZone = 'Pacific/Auckland';
ALTER DATABASE shop SET search_path = public, extensions;
ALTER ROLE web SET statement_timeout = '1min';
ALTER ROLE web IN DATABASE shop SET work_mem = '7MB';
\connect shop
CREATE SCHEMA extensions;
CREATE EXTENSION citext SCHEMA extensions;
GRANT USAGE ON SCHEMA extensions TO PUBLIC;
GRANT EXECUTE ON FUNCTION pg_read_file(text) TO admin;

-- What its customer creates.
SET ROLE admin;
CREATE FUNCTION is_unprivileged() RETURNS bool LANGUAGE sql IMMUTABLE AS
    'SELECT NOT bool_or(rolsuper) FROM pg_catalog.pg_roles WHERE rolname = current_user';
CREATE TABLE orders (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    token text UNIQUE CHECK (is_unprivileged()),
    mail citext DEFAULT 'Ann@example.com',
    size int GENERATED ALWAYS AS (length(token)) STORED,
    price money DEFAULT 1.5, share float8 DEFAULT pi(), placed timestamptz DEFAULT now()
);
CREATE TABLE audit (token text, detail json DEFAULT '{"a": 1}', place point DEFAULT '(1,2)');
ALTER TABLE audit REPLICA IDENTITY FULL;
CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS
    'BEGIN INSERT INTO public.audit VALUES (NEW.token); RETURN NULL; END';
CREATE TRIGGER note AFTER INSERT ON orders FOR EACH ROW EXECUTE FUNCTION note();
INSERT INTO orders (token) SELECT 'old' || n FROM generate_series(1, 2000) AS n;

CREATE TABLE events (id serial, kind int, token text, PRIMARY KEY (id, kind)) PARTITION BY LIST (kind);
CREATE TABLE events_0 PARTITION OF events FOR VALUES IN (0);
CREATE TABLE events_1 (token text, kind int NOT NULL, id int NOT NULL);
ALTER TABLE events ATTACH PARTITION events_1 FOR VALUES IN (1);
CREATE TABLE ranks (place int PRIMARY KEY DEFERRABLE);
INSERT INTO ranks VALUES (1), (2);
CREATE UNLOGGED TABLE hits (page text PRIMARY KEY, n int);
INSERT INTO hits VALUES ('/', 0);
CREATE TABLE "A ""{quoted}"" 100%" ();
INSERT INTO "A ""{quoted}"" 100%" DEFAULT VALUES;
CREATE TABLE notes (id serial PRIMARY KEY, author name);
INSERT INTO notes (author) VALUES ('web'), ('other');
ALTER TABLE notes ENABLE ROW LEVEL SECURITY;
CREATE POLICY own ON notes USING (author = current_user);
SELECT lo_from_bytea(7000, convert_to(repeat('receipt', 200000), 'UTF8'));
GRANT SELECT, UPDATE ON LARGE OBJECT 7000 TO web;
GRANT ALL ON ALL TABLES IN SCHEMA public TO web;
GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO web;
GRANT SELECT ON orders TO accountant;
ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO web;
CREATE SCHEMA billing AUTHORIZATION accountant;
SET ROLE accountant;
CREATE MATERIALIZED VIEW billing.totals AS SELECT count(*) AS orders FROM orders;
CREATE MATERIALIZED VIEW billing.derived AS SELECT count(*) AS n FROM billing.totals;
CREATE MATERIALIZED VIEW billing.unfilled AS SELECT 1 AS n WITH NO DATA;

-- What the provider of a managed server does.
CREATE ROLE admin LOGIN CREATEROLE CREATEDB REPLICATION;
GRANT pg_monitor TO admin;
ALTER ROLE ALL SET DateStyle = 'ISO, DMY';
ALTER ROLE ALL SET temp_tablespaces = '', pg_default;
CREATE DATABASE shop OWNER admin TEMPLATE template0 ENCODING UTF8 LOCALE_PROVIDER icu ICU_LOCALE 'en-US';
ALTER DATABASE shop SET log_min_duration_statement = '9s';
\connect shop
CREATE SCHEMA extensions AUTHORIZATION admin;
CREATE EXTENSION pgstattuple SCHEMA extensions;
GRANT EXECUTE ON FUNCTION extensions.pgstattuple(regclass) TO admin;

-- What its owner does.
\connect shop admin
CREATE ROLE web LOGIN;
CREATE ROLE accountant;
GRANT accountant TO admin;
ALTER ROLE web SET statement_timeout = '5s';
ALTER ROLE web IN DATABASE shop SET work_mem = '7MB';
ALTER DATABASE shop SET search_path = public, extensions;
ALTER DATABASE shop SET TimeZone = 'Pacific/Auckland';
REVOKE CONNECT ON DATABASE shop FROM PUBLIC;
GRANT CONNECT ON DATABASE shop TO web;
CREATE EXTENSION citext SCHEMA extensions;
CREATE SCHEMA billing AUTHORIZATION accountant;
GRANT USAGE ON SCHEMA extensions, billing TO web;
ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO web;

CREATE FUNCTION is_unprivileged() RETURNS boolean LANGUAGE sql
    RETURN NOT (SELECT rolsuper FROM pg_roles WHERE rolname = session_user);
CREATE TABLE orders (
    id serial PRIMARY KEY,
    tenant name,
    item text CHECK (is_unprivileged()),
    email extensions.citext,
    placed timestamptz DEFAULT '2026-01-01 18:00+00'
);
INSERT INTO orders (tenant, item, email)
    VALUES ('web', 'tea', 'Ann@example.com'), ('other', 'milk', 'bob@example.com');
ALTER TABLE orders ENABLE ROW LEVEL SECURITY;
CREATE POLICY own_rows ON orders TO web USING (tenant = current_user);
SELECT lo_from_bytea(7, 'receipt');

CREATE TABLE payments AS SELECT 2 AS amount;
GRANT SELECT ON payments TO accountant;
SET ROLE accountant;
CREATE MATERIALIZED VIEW billing.totals AS SELECT 2 * count(*) AS total FROM payments;
GRANT SELECT ON billing.totals TO web;

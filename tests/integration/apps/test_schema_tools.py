"""drizzle-kit and Prisma over HTTP, and the statements that they need."""

import os
import shutil
import subprocess
from contextlib import closing
from pathlib import Path

import pytest
from tests import servers
from tests.integration.apps.support import EXAMPLES, pipeline
from tests.integration.sqlite.serving import drop_everything

import primacy

pytestmark = pytest.mark.integration

FAMILY = """
    CREATE TABLE "a parent" (
        id INTEGER PRIMARY KEY AUTOINCREMENT, -- the key, (first)
        name VARCHAR(9) DEFAULT 'a,b', size, twice AS (size * 2) STORED, CHECK (size < 9));
    CREATE TABLE child (parent REFERENCES "a parent" ON DELETE CASCADE, note TEXT);
    CREATE INDEX by_name ON "a parent" (name);
    CREATE VIEW names AS SELECT name FROM "a parent";
    INSERT INTO "a parent" VALUES (1, 'a', 1), (2, 'b', NULL), (7, 'c', 3);
    DELETE FROM "a parent" WHERE id = 7;
    CREATE TRIGGER adopt AFTER INSERT ON "a parent"
        BEGIN INSERT INTO child VALUES (new.id, ''); END;
    INSERT INTO child (rowid, parent, note) VALUES (5, 1, '12');
"""
ALTER = "ALTER TABLE `A parent` ALTER COLUMN "


@pytest.fixture
def empty(cluster):
    with closing(primacy.connect(cluster.url, isolation_level=None)) as connection:
        drop_everything(connection)
        yield connection
        drop_everything(connection)


def errors(cluster, *requests):
    results = pipeline(cluster.http_url, *requests, {"type": "close"})[1]["results"]
    return [each["error"]["message"] for each in results if "error" in each]


def test_alter_column_keeps_everything_else(cluster, empty):
    empty.executescript(FAMILY)
    change = ALTER + '"name" TO "name" text NOT NULL DEFAULT (\'new\');'
    other = "alter table main.child alter column note to note integer"
    assert errors(cluster, change, "BEGIN", other, "COMMIT") == []
    assert list(empty.execute("SELECT rowid, * FROM child")) == [(5, 1, 12)]
    empty.execute('INSERT INTO "a parent" DEFAULT VALUES')
    rows = empty.execute('SELECT id, name, twice FROM "a parent" INDEXED BY by_name ORDER BY name')
    assert rows.fetchall() == [(1, "a", 2), (2, "b", None), (8, "new", None)]
    assert list(empty.execute("SELECT count(*) FROM child, names")) == [(6,)]
    with pytest.raises(primacy.IntegrityError, match="NOT NULL"):
        empty.execute('UPDATE "a parent" SET name = NULL')


@pytest.mark.parametrize(
    ("statements", "message"),
    [
        ([ALTER + "size TO size NOT NULL"], "NOT NULL constraint failed"),
        ([ALTER + "size TO size NOT NULL ON CONFLICT IGNORE"], "NOT NULL constraint failed"),
        ([ALTER + "id TO id integer"], "primary key"),
        ([ALTER + "size TO other"], "same column"),
        ([ALTER + "size TO size; DROP TABLE child"], "one definition"),
        ([ALTER + "size TO size DEFAULT"], "syntax error"),
        ([ALTER + "missing TO missing"], "no such column"),
        (["ALTER TABLE names ALTER COLUMN name TO name"], "no such table"),
        (["BEGIN", ALTER + "size TO size int", "COMMIT"], "foreign keys are on"),
    ],
)
def test_a_refused_alter_column_changes_nothing(cluster, empty, statements, message):
    empty.executescript(FAMILY)
    before = list(empty.iterdump())
    refusal, orphan = errors(cluster, *statements, "INSERT INTO child VALUES (99, '')")
    assert message in refusal
    assert orphan == "FOREIGN KEY constraint failed"
    assert list(empty.iterdump()) == before


def test_a_dump_loads_over_http_and_replace_keeps_its_child_rows(cluster, empty):
    dump = """
        CREATE TABLE c (p REFERENCES p ON DELETE CASCADE); INSERT INTO c VALUES (1);
        CREATE TABLE p (id INTEGER PRIMARY KEY, v); INSERT INTO p VALUES (1, 1)"""
    replace, alter = "REPLACE INTO p VALUES (1, 2)", "ALTER TABLE p ALTER COLUMN v TO v int"
    refusals = errors(cluster, {"type": "sequence", "sql": dump}, replace, alter, replace)
    assert ["would delete or change rows of c" in each for each in refusals] == [True, True]
    assert errors(cluster, "PRAGMA foreign_keys = OFF", alter, replace) == []
    assert list(empty.execute("SELECT * FROM c, p")) == [(1, 1, 2)]
    assert errors(cluster, "PRAGMA foreign_keys = ON", alter, replace) == []
    assert list(empty.execute("SELECT * FROM c")) == []


def test_the_schema_over_http_is_only_the_users(cluster, empty):
    listing = "SELECT name FROM sqlite_master WHERE name <> 'sqlite_sequence'"
    body = pipeline(cluster.http_url, "CREATE TABLE t (v)", listing, key="listing")[1]
    assert body["results"][1]["response"]["result"]["rows"] == [[{"type": "text", "value": "t"}]]


def test_an_unused_named_argument_is_an_error(cluster):
    arguments = [{"name": name, "value": {"type": "null"}} for name in ("a", ":b")]
    request = {"type": "execute", "stmt": {"sql": "SELECT :a", "named_args": arguments}}
    assert "no parameter named :b" in errors(cluster, request)[0]


@pytest.fixture
def node(tmp_path):
    """Runs a program in a Node.js project, and returns its output."""
    modules = servers.directory("schema-tools") / "node_modules"
    (tmp_path / "node_modules").symlink_to(modules)
    offline = {"CHECKPOINT_DISABLE": "1", "PRISMA_SCHEMA_ENGINE_BINARY": shutil.which("false")}

    def run(*command):
        done = subprocess.run(
            command,
            cwd=tmp_path,
            env=os.environ | offline | {"PATH": f"{modules}/.bin:{os.environ['PATH']}"},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=200,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    return run


DRIZZLE_SCHEMA = """
import { integer, sqliteTable, text } from "drizzle-orm/sqlite-core";
export const users = sqliteTable("users", {
  id: integer().primaryKey({ autoIncrement: true }), mail: text().unique(), name: text()%s });
export const posts = sqliteTable("posts", {
  id: integer().primaryKey(), user: integer().references(() => users.id, { onDelete: "%s" }) });
"""


@pytest.mark.servers
@pytest.mark.soak
@pytest.mark.parametrize(
    ("dialect", "commands"),
    [("turso", ["push"]), ("turso", ["generate", "migrate"]), ("sqlite", ["generate", "migrate"])],
)
def test_drizzle_kit(cluster, empty, node, tmp_path, dialect, commands):
    (tmp_path / "drizzle.config.ts").write_text(
        f"export default {{ dialect: '{dialect}', schema: 'schema.ts',"
        f" dbCredentials: {{ url: '{cluster.http_url}', authToken: 'none' }} }};"
    )

    def apply(*variant):
        (tmp_path / "schema.ts").write_text(DRIZZLE_SCHEMA % variant)
        return "".join(node("drizzle-kit", each) for each in commands)

    apply("", "cascade")
    empty.executescript("INSERT INTO users VALUES (1, 'a', 'A'); INSERT INTO posts VALUES (1, 1)")
    assert "No " in apply("", "cascade")
    apply('.notNull().default("nobody")', "cascade")
    apply('.notNull().default("nobody")', "set null")
    assert "No " in apply('.notNull().default("nobody")', "set null")
    empty.execute("INSERT INTO users (mail) VALUES ('b')")
    assert list(empty.execute("SELECT * FROM users")) == [(1, "a", "A"), (2, "b", "nobody")]
    assert list(empty.execute("SELECT * FROM posts")) == [(1, 1)]
    assert empty.execute("PRAGMA foreign_key_list(posts)").fetchone()[6] == "SET NULL"


PRISMA_SCHEMA = """
generator client {
  provider = "prisma-client-js"
  output   = "client"
}
datasource db {
  provider = "sqlite"
}
model User {
  id    Int     @id @default(autoincrement())
  mail  String  @unique
  name  String?
  posts Post[]
}
model Post {
  id     Int  @id @default(autoincrement())
  userId Int
  user   User @relation(fields: [userId], references: [id])
}
"""


@pytest.mark.servers
@pytest.mark.soak
@pytest.mark.usefixtures("empty")
def test_prisma_reports_the_same_errors_as_on_a_file(cluster, node, tmp_path):
    (tmp_path / "schema.prisma").write_text(PRISMA_SCHEMA)
    shutil.copy(EXAMPLES / "node/prisma-adapter.mjs", tmp_path)
    script = shutil.copy(Path(__file__).with_name("prisma.mjs"), tmp_path)
    node("prisma", "generate")
    found = node("node", script, cluster.http_url)
    assert found == node("node", script, "file:local.db")
    assert found.split()[::4] == ["P2002", "P2002", "P2011", "P2003", "P2003"]

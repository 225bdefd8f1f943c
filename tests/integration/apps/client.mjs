// Run by test_gateway.py, with the URL of a database that has an empty table t(v).
import assert from "node:assert/strict";
import { createClient } from "@libsql/client";
import { drizzle } from "drizzle-orm/libsql";
import { sqliteTable, text } from "drizzle-orm/sqlite-core";

const client = createClient({ url: process.argv[2], intMode: "bigint" });
const args = [2n ** 63n - 1n, 0.5, "é", null, new Uint8Array([0, 255]).buffer];
assert.deepEqual(Array.from((await client.execute("SELECT ?, ?, ?, ?, ?", args)).rows[0]), args);

const named = await client.execute("INSERT INTO t VALUES (:a || $b)", { $b: "ed", a: "nam" });
assert.deepEqual([named.rowsAffected, named.lastInsertRowid], [1, 1n]);
await client.batch(["INSERT INTO t VALUES ('batch')", "SELECT * FROM t"], "write");
await assert.rejects(
  client.batch(["INSERT INTO t VALUES ('undone')", "INSERT INTO t (rowid) VALUES (1)"]),
  (error) => error.code.startsWith("SQLITE_CONSTRAINT"),
);
await assert.rejects(client.batch(["DELETE FROM t"], "read"), /read-only/);
await client.executeMultiple("SELECT 1; INSERT INTO t VALUES ('script');");
await client.migrate(["CREATE TABLE u AS SELECT * FROM t", "DROP TABLE t", "ALTER TABLE u RENAME TO t"]);

const t = sqliteTable("t", { v: text() });
await drizzle(client).transaction(async (outer) => {
  await outer.insert(t).values({ v: "outer" });
  await assert.rejects(outer.transaction(async (inner) => {
    await inner.delete(t);
    inner.rollback();
  }));
  assert.deepEqual(await outer.select().from(t).limit(1), [{ v: "named" }]);
});
client.close();

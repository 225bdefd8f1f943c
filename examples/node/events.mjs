// Records events and prints the id of each one that was committed: node events.mjs [COUNT]
import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { createClient } from "@libsql/client";
import { drizzle } from "drizzle-orm/libsql";
import { integer, sqliteTable, text } from "drizzle-orm/sqlite-core";

const client = createClient({ url: process.env.LIBSQL_URL, authToken: process.env.LIBSQL_TOKEN });
const db = drizzle(client);
const events = sqliteTable("events", { id: text().primaryKey(), position: integer() });

// The id is chosen before the first attempt, so repeating an unanswered commit does no harm.
async function record(id) {
  const deadline = Date.now() + 120_000;
  for (;;) {
    try {
      return await db.transaction(async (tx) => {
        const position = (await tx.$count(events)) + 1;
        await tx.insert(events).values({ id, position }).onConflictDoNothing();
      });
    } catch (error) {
      const code = String(error.code ?? error.cause?.code);
      if (code.startsWith("SQLITE_") || Date.now() > deadline) throw error;
      console.error(`Retrying after ${code}`);
      await sleep(250);
    }
  }
}

await client.execute("CREATE TABLE IF NOT EXISTS events (id TEXT PRIMARY KEY, position INTEGER)");
for (let left = Number(process.argv[2] ?? 10); left > 0; left--) {
  const id = randomUUID();
  await record(id);
  console.log(id);
  await sleep(20);
}
client.close();

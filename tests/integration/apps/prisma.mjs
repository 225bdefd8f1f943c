// Run by test_schema_tools.py. Prints the code and the fields of each error that Prisma reports.
import { PrismaClient } from "./client/index.js";
import { PrismaPrimacy } from "./prisma-adapter.mjs";

const prisma = new PrismaClient({ adapter: new PrismaPrimacy({ url: process.argv[2] }) });
for (const sql of [
  "CREATE TABLE User (id INTEGER PRIMARY KEY, mail TEXT NOT NULL UNIQUE, name TEXT NOT NULL)",
  "CREATE TABLE Post (id INTEGER PRIMARY KEY, userId INTEGER REFERENCES User ON DELETE RESTRICT)",
]) await prisma.$executeRawUnsafe(sql);
await prisma.user.create({ data: { mail: "a", name: "A", posts: { create: {} } } });

for (const call of [
  (db) => db.user.create({ data: { mail: "a", name: "B" } }),
  (db) => db.user.create({ data: { id: 1, mail: "b", name: "B" } }),
  (db) => db.user.create({ data: { mail: "b" } }),
  (db) => db.post.create({ data: { userId: 9 } }),
  (db) => db.user.delete({ where: { id: 1 } }),
]) {
  for (const run of [() => call(prisma), () => prisma.$transaction(call)]) {
    const error = await run().catch((error) => error);
    console.log(error.code, JSON.stringify(error.meta.driverAdapterError.cause.constraint));
  }
}
await prisma.$disconnect();

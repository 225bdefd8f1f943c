// Prisma's libSQL adapter, with the usual error codes over HTTP: P2002, P2003 and P2011.
// Prisma reads SQLite's numeric code, but @libsql/client takes only its name from a server.
import { PrismaLibSql } from "@prisma/adapter-libsql";

const NUMBERS = {
  SQLITE_CONSTRAINT_FOREIGNKEY: 787,
  SQLITE_CONSTRAINT_NOTNULL: 1299,
  SQLITE_CONSTRAINT_PRIMARYKEY: 1555,
  SQLITE_CONSTRAINT_TRIGGER: 1811, // ON DELETE RESTRICT reports this one.
  SQLITE_CONSTRAINT_UNIQUE: 2067,
};

function withNumbers(target) {
  const execute = target.execute.bind(target);
  target.execute = (...args) =>
    execute(...args).catch((error) => {
      error.rawCode ??= NUMBERS[error.code];
      throw error;
    });
  return target;
}

export class PrismaPrimacy extends PrismaLibSql {
  createClient(config) {
    const client = withNumbers(super.createClient(config));
    const transaction = client.transaction.bind(client);
    client.transaction = (mode) => transaction(mode).then(withNumbers);
    return client;
  }
}

"""Statements with their closing clauses in every order. The server decides which are valid."""

from itertools import permutations, product

PAGES = [
    (),
    ("LIMIT 3",),
    ("OFFSET 2",),
    ("LIMIT 2, 3",),
    ("LIMIT 3", "OFFSET 2"),
    ("LIMIT ALL", "OFFSET 2"),
    ("FETCH FIRST ROW ONLY",),
    ("FETCH NEXT 3 ROWS ONLY", "OFFSET 2 ROWS"),
]
LOCKS = [
    "FOR UPDATE",
    "FOR UPDATE SKIP LOCKED",
    "FOR UPDATE NOWAIT",
    "FOR UPDATE WAIT 0",
    "FOR NO KEY UPDATE OF c",
    "FOR SHARE",
    "FOR KEY SHARE OF c FOR SHARE SKIP LOCKED",
    "LOCK IN SHARE MODE",
]
PLAIN_QUERY = "SELECT id FROM customers c WHERE id <> 4 {}"
READING = [
    PLAIN_QUERY,
    "SELECT n, count(*) FROM orders GROUP BY n {}",
    "SELECT id, count(*) OVER w FROM customers WINDOW w AS (PARTITION BY n) {}",
    "SELECT id FROM customers UNION ALL SELECT id FROM events {}",
    "SELECT sum(id) FROM (SELECT id FROM customers {}) page",
    "(SELECT id FROM customers) {}",
]
LOCKING = [
    "SELECT id FROM customer_names c {}",
    "SELECT id FROM regions c {}",
    "SELECT c.id FROM customers c JOIN regions r ON r.id = c.n {}",
    "SELECT o.id FROM customers c JOIN orders o ON o.customer = c.id {}",
    "SELECT id FROM customers c WHERE n > (SELECT min(n) FROM events) {}",
    "UPDATE events SET n = 9 WHERE id IN (SELECT * FROM (SELECT id FROM customers c {}) page)",
    "WITH page AS (SELECT id FROM customers c {}) DELETE FROM events"
    " WHERE id IN (SELECT id FROM page)",
]
MAY_BE_REFUSED = [
    "(SELECT id FROM customers) FOR UPDATE",
    "(SELECT id FROM customers FOR UPDATE) ORDER BY id LIMIT 2",
    "TABLE customers ORDER BY id FOR UPDATE LIMIT 2",
    "SELECT id FROM customers ORDER BY n FOR UPDATE FETCH FIRST 2 ROWS WITH TIES",
    "SELECT id FROM customers UNION ALL SELECT id FROM events FOR UPDATE",
    "SELECT count(*) FROM customers FOR UPDATE",
    "SELECT DISTINCT n FROM customers FOR UPDATE",
    "SELECT id FROM (SELECT id FROM customers FOR UPDATE) c",
    "SELECT id FROM (SELECT id FROM customers) c FOR UPDATE",
    "SELECT id FROM events WHERE n < (SELECT max(n) FROM customers FOR UPDATE)",
    "SELECT id FROM events WHERE n < (SELECT max(n) FROM (SELECT n FROM customers FOR UPDATE) c)",
    "SELECT id FROM customer_names FOR UPDATE",
    "SELECT * FROM customer_names WHERE id IN (2, 3) FOR UPDATE",
    "SELECT id FROM spending FOR UPDATE",
    "WITH c AS (SELECT id FROM customers FOR UPDATE) SELECT id FROM c",
    "WITH c AS (SELECT id FROM customers), d AS (SELECT id FROM c FOR UPDATE SKIP LOCKED)"
    " SELECT id FROM d",
    "INSERT INTO samples (id, data['a']) VALUES (1091, '1'), (1092, '2'), (1093, '3')"
    " RETURNING data",
    "WITH c AS (SELECT id, n FROM customers FOR UPDATE) SELECT id FROM c WHERE n = 1",
    "WITH c AS (SELECT id FROM customers) SELECT id FROM c FOR UPDATE SKIP LOCKED",
    "WITH c AS (SELECT id FROM customers) SELECT id FROM c FOR UPDATE",
    "SELECT o.id FROM customers c LEFT JOIN orders o ON o.customer = c.id FOR UPDATE",
    "SELECT o.id FROM customers c RIGHT JOIN orders o ON o.customer = c.id FOR UPDATE",
    "SELECT id FROM customers ORDER BY id /*!50000 FOR UPDATE */",
    "SELECT id FROM customers /*!50000 WHERE n = 1 */ ORDER BY id",
    "SELECT /*!50000 DISTINCT */ n FROM customers",
    "SELECT count(*) FROM customers /*! WHERE n = 1 */",
    "SELECT SQL_NO_CACHE DISTINCT n FROM customers",
    "SELECT DISTINCTROW n FROM customers",
    "SELECT n, count(*) FROM customers GROUP BY n WITH ROLLUP",
    "SELECT count(*) FROM customers TABLESAMPLE BERNOULLI (0)",
    "INSERT INTO events (id) SELECT id + 100 FROM customers FOR UPDATE",
    "INSERT INTO events (id) SELECT id + 100 FROM customers ORDER BY id FOR UPDATE LIMIT 2",
    "INSERT INTO events (id, n) VALUES (100, (SELECT max(n) FROM customers FOR UPDATE))",
    "WITH regions AS (SELECT 77 AS id) INSERT INTO events (id) VALUES (0), (100)"
    " RETURNING (SELECT max(id) FROM regions)",
    "UPDATE events SET id = id + 100 WHERE id IN (SELECT id FROM customers FOR UPDATE)",
]


def in_every_order(templates, pages, locks):
    for template, page, lock in product(templates, pages, locks):
        for order in permutations(filter(None, ("ORDER BY 1", *page, lock))):
            yield template.format(" ".join(order))

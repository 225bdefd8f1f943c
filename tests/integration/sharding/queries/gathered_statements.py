"""Queries whose gathered rows are filtered, indexed or replaced in ways that could change them."""

GATHERED_QUERIES = """
p: SELECT t.id, x.k FROM (orders a JOIN orders b USING (id, customer)) t LEFT JOIN LATERAL
  (SELECT count(*) k FROM events e WHERE e.id = t.id) x ON true;
p: SELECT t.id, x.k FROM (regions a JOIN regions b USING (id, n)) t LEFT JOIN LATERAL
  (SELECT t.n + e.n k FROM events e) x ON true;
p: SELECT n, id FROM orders ORDER BY n USING >, id USING < LIMIT 20;
p: SELECT name, id FROM orders ORDER BY name USING < NULLS FIRST, id USING >;
p: SELECT n, count(*) FROM orders GROUP BY n ORDER BY n USING > NULLS LAST;
p: SELECT id, rank() OVER (ORDER BY n USING >) FROM orders ORDER BY id USING >;
p: SELECT o, e FROM orders o LEFT JOIN events e ON e.id = o.id;
p: SELECT id, (SELECT e FROM events e WHERE e.id = o.id) FROM orders o;
p: SELECT (SELECT (SELECT o) FROM events e WHERE e.id = o.id) FROM orders o;
p: SELECT x.orders FROM (SELECT orders FROM orders JOIN events USING (id)) x;
p: SELECT pg_typeof(s)::text, s, (s).total, s IS NULL FROM spending s;
p: SELECT o, count(*) FROM orders o JOIN events e ON e.n = o.n GROUP BY o ORDER BY o;
p: SELECT array_agg(o ORDER BY o.id), count(e) FROM orders o LEFT JOIN events e USING (id);
p: SELECT n, count(*) OVER () FROM orders n, (SELECT 1 FROM events LIMIT 2) e;
SELECT o.id, e.id FROM orders o, events e
  WHERE (o.n = e.n AND o.id < 9 AND e.tag = 'ann') OR (o.n = e.n AND o.id > 30) OR o.id = e.id;
SELECT o.id, e.id FROM orders o LEFT JOIN events e
  ON (o.n = e.n AND e.id < 5 AND o.id > 3) OR (o.n = e.n AND e.id > 15);
SELECT o.id, e.id FROM orders o LEFT JOIN events e ON o.n = e.n
  WHERE (e.id IS NULL AND o.id < 20) OR (e.id = 3 AND o.id > 20);
ay: SELECT o.id, e.id FROM orders o JOIN events e ON e.n = o.n
  WHERE e.id = 1 XOR o.id > 9 AND o.n > 1;
ay: SELECT id FROM customers WHERE n = 2 XOR n > 0 AND id = 1;
ay: SELECT o.n, count(*) FROM orders o JOIN events e ON e.id = o.id WHERE o.n = 2;
SELECT r.id, (SELECT count(*) FROM orders o WHERE o.n = r.n) c FROM regions r WHERE r.id <> 2;
SELECT r.id, o.id FROM regions r LEFT JOIN orders o ON o.n = r.n WHERE r.id > 1;
SELECT r.id, o.id FROM regions r LEFT JOIN orders o ON o.n = r.n AND r.id > 2;
SELECT r.id, o.id FROM notes r LEFT JOIN orders o ON o.tag = r.tag WHERE r.id > 99;
SELECT r.id FROM regions r JOIN notes t ON t.id = r.id AND t.id > 1
  WHERE NOT EXISTS (SELECT * FROM events e WHERE e.name = r.name);
SELECT id, (SELECT sum(id) FROM events e WHERE e.name = o.name AND e.amount = o.n) c FROM orders o;
SELECT id, (SELECT sum(id) FROM events e WHERE e.amount * 4 = o.id) c FROM orders o;
SELECT id, (SELECT count(*) FROM customers c LEFT JOIN events e ON e.id = c.n
  WHERE coalesce(e.n, 2) = o.n) c FROM orders o;
SELECT id, (SELECT count(*) FROM customers c LEFT JOIN events e ON e.id = c.n WHERE e.n = o.n) c
  FROM orders o;
SELECT id, (SELECT count(e.id) FROM customers c LEFT JOIN events e ON e.id = c.n AND c.n = o.n) c
  FROM orders o;
pay: SELECT n, (SELECT count(*) FROM events e WHERE e.id = max(o.id)) c FROM orders o GROUP BY n;
p: SELECT d, (SELECT count(*) FROM orders WHERE n = d) FROM generate_series(0, 5) d;
p: SELECT (SELECT sum(id) FROM events e WHERE e.n = public.orders.n) FROM public.orders;
p: SELECT id, (SELECT max(length(concat(c))) FROM (SELECT n, tag::char(9) c FROM events) e
  WHERE e.n = o.n) FROM orders o;
p: SELECT id, (SELECT count(*) FROM (SELECT tag::char(9) c FROM events) e
  WHERE e.c = o.tag::varchar) FROM orders o;
p: SELECT id, (SELECT min(e.name || e.day) FROM events e WHERE e.tag = o.tag COLLATE "C")
  FROM orders o;
WITH RECURSIVE t AS (SELECT id, 0 AS depth FROM events WHERE id < 4 UNION ALL
  SELECT o.id, depth + 1 FROM orders o, t WHERE o.n = t.id AND depth < 3) SELECT * FROM t;
"""

"""Statements of the kinds that applications send. A prefix such as "sp:" names the engines."""

LETTERS = {"sqlite": "s", "postgresql": "p", "mariadb": "a", "mysql": "y"}

QUERIES = """
SELECT * FROM orders ORDER BY amount DESC, id LIMIT 7 OFFSET 2;
select/* a; comment */name from customers order by day, -id;
SELECT COUNT( * ), SUM(amount), AVG(amount), avg(n), MIN(name), max(name) FROM orders;
SELECT count(*), sum(n), avg(n), min(n), count(DISTINCT n) FROM orders WHERE n > 99;
SELECT count(*), sum(n), avg(n) FROM orders WHERE n > 99;
SELECT n, count(*), avg(amount) FROM orders GROUP BY n ORDER BY n DESC LIMIT 3 OFFSET 1;
SELECT n, count(*) AS c FROM orders GROUP BY 1 ORDER BY c DESC, n;
SELECT n + 1 AS m, round(avg(amount), 1), min(name) FROM orders GROUP BY m;
SELECT n, sum(amount) AS amount FROM orders GROUP BY n HAVING sum(amount) > 99 ORDER BY amount;
SELECT -id AS id FROM orders ORDER BY id LIMIT 3;
s: SELECT name, id FROM orders ORDER BY (1) COLLATE NOCASE, id LIMIT 9;
s: SELECT name, id FROM orders ORDER BY +(1), id LIMIT 9;
s: SELECT name, id FROM orders ORDER BY +1 COLLATE NOCASE DESC, id LIMIT 9;
s: SELECT n, count(*) FROM orders GROUP BY +(1) COLLATE NOCASE;
s: SELECT lower(name), count(*) FROM orders GROUP BY 1 COLLATE NOCASE;
s: SELECT n, sum(id) FROM orders GROUP BY +1 ORDER BY +(2) DESC LIMIT 2;
SELECT 1, 'x', NULL FROM orders LIMIT 0;
SELECT 'all', count(*) FROM orders;
SELECT * FROM orders JOIN customers USING (id);
SELECT * FROM orders a JOIN orders b USING (n, customer) ORDER BY a.id, b.id;
SELECT customer, count(*) FROM orders a LEFT JOIN orders b USING (customer) GROUP BY customer;
SELECT count(*) FROM orders NATURAL JOIN (SELECT id AS customer FROM customers) c;
SELECT o.*, r.name FROM orders o, regions r, customers c WHERE r.id = c.n AND c.id = o.customer;
SELECT count(*) FROM customers CROSS JOIN events;
SELECT c.id, o.id FROM customers c LEFT JOIN (orders o JOIN regions r ON r.id = o.n)
  ON o.customer = c.id;
SELECT c.*, count(e.id) FROM customers c LEFT JOIN events e ON e.customer = c.id GROUP BY c.id;
SELECT r.name, count(*) FROM regions r JOIN orders o ON o.n = r.id GROUP BY r.id;
SELECT id, (SELECT count(*) FROM events e WHERE e.customer = c.id) FROM customers c;
SELECT id, (SELECT max(n) FROM orders WHERE customer = c.id) FROM customers c ORDER BY id;
SELECT (SELECT count(*) FROM orders), (SELECT sum(n) FROM events);
SELECT EXISTS (SELECT 1 FROM orders WHERE n = 3) AS found;
SELECT * FROM orders WHERE amount = (SELECT max(amount) FROM orders);
SELECT n, sum(id) * 100 / (SELECT sum(id) FROM orders) FROM orders GROUP BY n;
SELECT n, rank() OVER (ORDER BY sum(id)), sum(count(*)) OVER () FROM orders GROUP BY n;
SELECT id, lag(n) OVER w, row_number() OVER w FROM orders WINDOW w AS (ORDER BY id);
SELECT * FROM (SELECT id, row_number() OVER (PARTITION BY customer ORDER BY id) r FROM orders) x
  WHERE r = 1;
SELECT id FROM orders WHERE id NOT IN
  (SELECT n FROM (SELECT n FROM events ORDER BY id LIMIT 9) e WHERE n > 4);
SELECT id FROM orders o WHERE n NOT IN (SELECT id FROM events e WHERE e.day = o.day);
SELECT id FROM orders WHERE id NOT IN
  (SELECT n FROM (SELECT * FROM (SELECT n FROM events ORDER BY id LIMIT 9) a WHERE n > 4) b);
SELECT avg(c) FROM (SELECT count(*) c FROM orders GROUP BY customer) x;
SELECT count(*) FROM (SELECT DISTINCT name FROM orders) x;
SELECT count(DISTINCT customer), count(DISTINCT n) FROM orders;
SELECT tag, sum(DISTINCT n), count(DISTINCT customer) FROM orders GROUP BY tag;
SELECT id FROM customers WHERE id IN (SELECT n FROM orders UNION SELECT n FROM events);
sp: SELECT lock, xor FROM (SELECT n AS lock, 'lock' AS xor FROM orders) o GROUP BY lock, xor;
s: SELECT offset, count(*) FROM (SELECT n AS offset FROM orders) GROUP BY offset;
s: SELECT id, (SELECT count(*) FROM events WHERE events.n = orders.n) c FROM orders WHERE c > 1;
s: SELECT n AS x FROM orders WHERE EXISTS (SELECT 1 FROM events WHERE n = x + 3);
s: SELECT n AS x FROM orders ORDER BY (SELECT count(*) FROM regions WHERE n = x), id;
s: SELECT (SELECT sum(value * n) FROM json_each('[1,2]')), count(*) OVER () FROM orders;
p: SELECT (SELECT sum(g) FROM generate_series(1, n) g), count(*) OVER () FROM orders;
s: SELECT json_object('n', json_array(n), 'count', count(*)) FROM orders GROUP BY json_array(n);
s: SELECT json_array((SELECT json_array(n) FROM orders WHERE id = 2));
s: SELECT o.id FROM orders o UNION SELECT e.n FROM events e ORDER BY o.id;
s: SELECT n, count(*) FROM orders GROUP BY n UNION SELECT id, 1 FROM events ORDER BY count(*), n;
SELECT * FROM spending ORDER BY total, id;
SELECT total FROM spending WHERE id = 5;
WITH a AS (SELECT n, sum(id) s FROM orders GROUP BY n), b AS (SELECT max(s) m FROM a)
  SELECT a.* FROM a, b WHERE s < m;
WITH a(x, y) AS (SELECT id, n FROM orders) SELECT y, count(x) FROM a GROUP BY y;
WITH events AS (SELECT * FROM orders) SELECT count(*) FROM events WHERE id = 20;
WITH RECURSIVE up(id, hops) AS (SELECT id, 0 FROM customers WHERE id = 3 UNION ALL
  SELECT c.customer, hops + 1 FROM up JOIN customers c ON c.id = up.id WHERE hops < 5)
  SELECT * FROM up;
SELECT id, NULL AS x FROM orders UNION ALL SELECT id, n FROM events ORDER BY id, x LIMIT 9;
SELECT id FROM regions UNION ALL SELECT id FROM orders UNION ALL SELECT 1;
SELECT id FROM orders WHERE (customer, n) IN ((3, 1), (9, 2)) OR tag LIKE '%\\%%';
SELECT id FROM customers WHERE id = 5.0 OR id = '7' OR id = 2.5;
pay: (SELECT id FROM orders ORDER BY id LIMIT 2) UNION (SELECT id FROM events ORDER BY id LIMIT 3);
pay: SELECT id FROM orders WHERE n >= ALL (SELECT n FROM events WHERE n < 4);
pay: SELECT extract(month FROM day), stddev(n) FROM orders GROUP BY extract(month FROM day);
pay: SELECT id FROM customers WHERE id IN (1, 2, 3, 4) ORDER BY id FOR UPDATE;
say: SELECT id FROM orders ORDER BY id LIMIT 3, 4;
say: SELECT n, count(*) c FROM orders GROUP BY n HAVING c > 3 ORDER BY c, n;
ay: SELECT id FROM customers WHERE id = 1 AND n = 9 || n = 2;
ay: SELECT id FROM customers WHERE id = 1 AND n = 9 XOR n = 2;
SELECT id FROM customers WHERE id = 1 IS NOT NULL;
SELECT id FROM customers WHERE id IN (1) = false;
say: SELECT n, group_concat(id ORDER BY id) FROM orders GROUP BY n;
sp: SELECT count(*) FILTER (WHERE n > 1), avg(id) FILTER (WHERE n < 3) FROM orders;
sp: SELECT string_agg(tag, ',' ORDER BY id) FROM orders;
sp: SELECT id, count(*) FROM customers FULL JOIN events USING (id) GROUP BY id;
sp: SELECT (SELECT sum(o.n)) FROM orders o;
sp: WITH v(k) AS (VALUES (3), (4), (99)) SELECT k, id FROM v LEFT JOIN customers ON id = k;
s: SELECT tag, max(id) FROM orders;
s: SELECT max(n, 0x02), CAST(amount AS NUMERIC), total(n) FROM main.orders GROUP BY 1, 2;
s: SELECT id FROM orders ORDER BY tag COLLATE NOCASE, id LIMIT -1 OFFSET 30;
s: SELECT n * 2 AS d, count(*) FROM ORDERS WHERE d > 2 GROUP BY d;
s: SELECT strftime('%Y-%m', day), count(*) FROM orders GROUP BY 1;
s: SELECT o.id, j.value FROM orders o, json_each(json_array(o.n, 1)) j ORDER BY 1, 2;
s: SELECT o.id FROM orders o JOIN events e ON e.id = o.tag;
p: SELECT DISTINCT ON (n) n, id FROM orders ORDER BY n, id DESC;
p: SELECT DISTINCT ON (customer) id FROM orders ORDER BY customer, id DESC;
p: SELECT n, tag, count(*), grouping(n) FROM orders GROUP BY ROLLUP (n, tag);
p: SELECT percentile_cont(0.5) WITHIN GROUP (ORDER BY n), array_agg(id ORDER BY id) FROM orders;
p: SELECT date_trunc('month', day)::date, sum(n)::int, bool_or(n > 4) FROM public.orders GROUP BY 1;
p: SELECT pg_catalog.count(*) FROM orders;
p: SELECT avg(amount::real), avg(n * interval '1 day'), sum(n::bigint) FROM orders;
p: SELECT c.id, o.id FROM customers c LEFT JOIN LATERAL
  (SELECT id FROM orders WHERE customer = c.id ORDER BY id LIMIT 1) o ON true;
p: SELECT g, count(o.id) FROM generate_series(1, 9) g LEFT JOIN orders o ON o.n = g GROUP BY g;
p: SELECT json_agg(c ORDER BY id) FROM customers c;
p: SELECT n FROM orders ORDER BY n FETCH FIRST 2 ROWS WITH TIES;
p: SELECT id FROM orders ORDER BY name COLLATE "C", id OFFSET 30;
p: SELECT count(DISTINCT (n, tag)) FROM orders;
p: SELECT id FROM orders ORDER BY (n, id) LIMIT 4;
p: SELECT (jsonb_each(jsonb_build_object('n', n))).* FROM customers ORDER BY id;
p: SELECT public.orders.n::text FROM public.orders JOIN events USING (id);
s: SELECT json_array(n) AS j, id FROM orders ORDER BY j ->> 0, id;
p: TABLE customers;
ay: SELECT n, sum(amount) FROM orders GROUP BY n WITH ROLLUP;
ay: SELECT date_format(day, '%Y-%m') m, count(DISTINCT n, tag), sum(IF(n, 1, 0)) FROM orders
  GROUP BY m;
SELECT o.* FROM orders o JOIN customers c ON c.id = o.customer ORDER BY id DESC;
pay: SELECT count(*) FROM regions r LEFT JOIN regions q JOIN orders o ON o.n = q.id AND o.id < 4
  ON r.id = q.id;
SELECT semi.id FROM orders semi JOIN events anti ON anti.id = semi.id;
WITH total(t) AS (SELECT sum(total) FROM spending) SELECT * FROM total;
spa: SELECT DISTINCT (SELECT n FROM events WHERE id = o.n) k FROM orders o
  ORDER BY (SELECT n FROM events WHERE id = o.n);
WITH RECURSIVE t AS (SELECT id, name FROM customers WHERE id = 1 UNION ALL
  SELECT c.id, c.name FROM customers c JOIN t ON c.id = t.id + 1) SELECT * FROM t;
SELECT id FROM orders WHERE name IN (SELECT CASE WHEN n > 1 THEN 'bob' END FROM events);
SELECT id FROM events WHERE tag IN (SELECT name FROM orders);
SELECT o.id, e.id FROM orders o LEFT JOIN events e USING (day) WHERE e.id IS NULL OR o.n = 1;
SELECT k FROM (SELECT customer k FROM orders UNION ALL SELECT n FROM customers) x WHERE k = 4;
SELECT 'x', count(*) FROM orders WHERE id < 0 GROUP BY 1;
SELECT -n AS n, row_number() OVER (ORDER BY n, id) FROM orders;
sp: SELECT interval - 1, count(*) OVER () FROM (SELECT n AS interval FROM orders) x;
s: SELECT n /* one more */ + 1, (SELECT count(*) FROM spending) FROM orders;
s: SELECT id FROM events WHERE tag IN (SELECT n + 1 FROM orders);
s: SELECT id FROM events WHERE tag IN (SELECT upper(tag) COLLATE NOCASE FROM orders);
s: SELECT o.id FROM orders o JOIN (SELECT n + 1 m, count(*) FROM orders GROUP BY 1) ON tag = m;
s: SELECT tag = m, count(*) OVER () FROM (SELECT tag, 7 + 0 * id m FROM orders);
s: SELECT count(*) FROM (SELECT upper(tag) FROM orders UNION SELECT name FROM events);
s: SELECT upper(tag) t, id FROM orders UNION ALL SELECT name, -id FROM events ORDER BY 1, 2;
s: SELECT min(tag COLLATE NOCASE) = 'aNN' FROM orders WHERE lower(tag) = 'ann';
s: SELECT length(j -> 'a'), count(*) OVER () FROM (SELECT json_object('a', n > 1 OR 0) j
  FROM orders);
p: SELECT jsonb_agg(j -> 'a' ORDER BY j) FROM (SELECT jsonb_build_object('a', n) j FROM orders) x;
p: SELECT json_agg(x ORDER BY id) FROM (SELECT id, n + 1, CASE WHEN n > 1 THEN 1 END, 1::int,
  (SELECT 1 AS z), ARRAY[n], trim(tag) FROM orders ORDER BY id LIMIT 3) x;
p: SELECT to_json(x) FROM (SELECT sum(n) + 1, CASE WHEN true THEN 1 ELSE min(n) END FROM orders) x;
p: SELECT CASE WHEN n > 2 THEN -n ELSE n END, id FROM orders ORDER BY n, id;
p: SELECT (SELECT n FROM regions r WHERE r.id = o.n), id FROM orders o ORDER BY n, id;
p: SELECT count(*) FROM orders WHERE '10.0.0.1'::inet + id <<= '10.0.0.0/28';
ay: SELECT timestampdiff(DAY, day, '2025-01-01'), !n, count(*) OVER () FROM orders;
ay: SELECT json_array(j) a FROM (SELECT json_object('a', id) j FROM orders ORDER BY id LIMIT 2) x;
ay: SELECT sum(f) FROM (SELECT CAST(id + 1234567 AS float) f FROM orders ORDER BY id LIMIT 5) x;
"""

# These must gather only a few rows, however large the tables are.
SELECTIVE_QUERIES = """
SELECT EXISTS (SELECT 1 FROM orders) AS found;
SELECT count(*) FROM (SELECT * FROM orders ORDER BY day) x;
SELECT n, sum(a) FROM (SELECT n, id a FROM orders UNION ALL SELECT n, -id FROM events) x GROUP BY n;
SELECT id, day FROM orders UNION ALL SELECT id, day FROM events ORDER BY day DESC, id LIMIT 9;
SELECT n FROM orders UNION SELECT n FROM events;
SELECT id FROM regions WHERE id IN (SELECT n FROM orders);
SELECT id FROM regions r WHERE EXISTS (SELECT 1 FROM orders WHERE n = r.id);
SELECT o.id, e.n FROM events e JOIN orders o ON e.id = o.id WHERE o.customer = 7;
SELECT o.id, e.n FROM orders o LEFT JOIN events e USING (id) WHERE o.customer = 7;
SELECT id FROM orders WHERE id IN (SELECT id FROM events WHERE customer = 7);
SELECT n FROM orders WHERE id = (SELECT id FROM orders ORDER BY id DESC LIMIT 1);
SELECT c.id, o.id FROM (SELECT id FROM customers ORDER BY id LIMIT 5) c
  LEFT JOIN orders o ON o.customer = c.id;
SELECT id, id - (SELECT max(id) FROM orders) AS gap FROM orders ORDER BY id LIMIT 5;
WITH t AS (SELECT avg(n) a FROM orders) SELECT count(*) FROM orders, t WHERE n > a;
SELECT sum((SELECT n FROM customers c WHERE c.id = o.customer)) AS s FROM orders o;
SELECT 'x' AS k, n, count(*) FROM orders GROUP BY 1, 2;
sp: SELECT id FROM orders ORDER BY id LIMIT 10 OFFSET (3 - 1) * 10;
pa: SELECT id FROM orders ORDER BY id FETCH FIRST ROW ONLY;
"""

WRITES = """
INSERT INTO customers (name, id) VALUES ('a,b)', 101), ('c', '102'), (NULL, 100 + 3), ('d', -104);
spa: INSERT INTO customers (id) VALUES (111), (112), (113), (114) RETURNING id, id + 1 AS next;
INSERT INTO orders (id, customer) VALUES ((SELECT max(id) + 100 FROM events), 3);
INSERT INTO events SELECT id + 990, customer, n, amount / 2, name, tag, day FROM orders;
INSERT INTO regions (id, amount, day) SELECT n + 50, sum(amount), '2024-05-05' FROM orders
  WHERE n > 0 GROUP BY n;
INSERT INTO notes (id, name) SELECT id + 200, name FROM customers;
spa: INSERT INTO customers (id) SELECT id FROM orders WHERE id < 0 RETURNING id;
sp: WITH x AS (SELECT max(id) m FROM orders) INSERT INTO customers (id) SELECT m + 300 FROM x;
sp: INSERT INTO customers AS c (id, n) VALUES (1, 1), (2, 2), (120, 3)
  ON CONFLICT (id) DO UPDATE SET n = c.n + excluded.n, id = excluded.id RETURNING n;
sp: INSERT INTO regions (id) VALUES (1), (70) ON CONFLICT DO NOTHING;
ay: INSERT INTO customers (id, n) VALUES (1, 9), (2, 9), (120, 3)
  ON DUPLICATE KEY UPDATE n = VALUES(n);
ay: INSERT IGNORE customers SET id = 60 * 3, n = 1;
y: INSERT INTO customers (id, n) VALUES (1, 8), (2, 8), (3, 8) AS new
  ON DUPLICATE KEY UPDATE n = new.n;
say: REPLACE INTO customers (id, n) VALUES (3, 1), (4, 1), (130, 1);
p: INSERT INTO customers (id) VALUES (140.6);
p: INSERT INTO customers SELECT generate_series(150, 153), 4;
ay: INSERT INTO customers (id, n) SELECT id + 2000, CAST(id + 1234567 AS float) FROM orders;
p: WITH a AS (SELECT 3000 j) INSERT INTO customers (id)
  WITH b AS (SELECT id + j FROM orders, a) SELECT * FROM b;
UPDATE orders SET n = n + 1;
ay: UPDATE IGNORE orders SET n = n + 1;
ay: DELETE FROM orders WHERE id + 20200101 > CURDATE() OR id + 20200101 >= CURDATE() + 0;
ay: DELETE FROM orders WHERE CONCAT(YEAR(NOW()), '-1-1') > NOW() + INTERVAL id SECOND;
ay: UPDATE orders SET n = LENGTH(NOW(3)) + LENGTH(CURTIME(2)) + LENGTH(UTC_DATE + 0);
p: DELETE FROM orders WHERE EXISTS (SELECT 1 FROM (SELECT DATE '2000-01-01' AS date) a
  WHERE EXISTS (SELECT 1 FROM (SELECT current_date) b WHERE date > '2020-01-01'));
p: UPDATE orders SET n = n + 1 RETURNING id, CASE WHEN id > -9 THEN NULL ELSE now() END;
p: DELETE FROM orders WHERE EXISTS (SELECT 1 FROM (SELECT DATE '2000-01-01' AS now) a
  NATURAL JOIN (SELECT now()::date) b);
p: UPDATE orders SET n = n + 1 FROM pg_catalog.now() WHERE now.now > '2020-01-01';
p: UPDATE orders SET n = n + 1 FROM now() t, LATERAL pg_catalog.now() WHERE t = now;
p: DELETE FROM orders WHERE EXISTS (SELECT 1 FROM (SELECT DATE '2000-01-01' AS now) a
  WHERE EXISTS (SELECT 1 FROM now() WITH ORDINALITY WHERE now < '2020-01-01'));
p: UPDATE orders SET n = n + ordinality FROM now() t, LATERAL now() WITH ORDINALITY WHERE t = now;
p: UPDATE orders SET n = 3 FROM now() JOIN regions r ON r.id = 1 WHERE now > '2020-01-01';
p: UPDATE orders SET n = (SELECT count(*) FROM ROWS FROM (generate_series(now(), now(), '1 day')));
p: WITH c AS (SELECT now()::date, localtime) UPDATE orders SET n = n + 1 FROM c
  WHERE c.now > '2020-01-01' AND c.localtime IS NOT NULL;
p: UPDATE orders SET tag = (SELECT left(to_json(q)::text, 6) FROM (SELECT now(), orders.id) q);
p: UPDATE orders SET n = n + 1 WHERE id IN (SELECT id FROM generate_series(now(), now(), '1 day'),
  LATERAL unnest(ARRAY[now()]) WHERE unnest = generate_series);
p: UPDATE orders SET n = (SELECT count(*) FROM (SELECT now() AT TIME ZONE 'UTC', now() IS NULL,
  extract(year FROM now()), now() - INTERVAL '1 day', ARRAY[now()], max(now()) OVER ()) q
  WHERE timezone IS NOT NULL AND q.extract > 0 AND q.array IS NOT NULL AND max IS NOT NULL);
sp: UPDATE orders SET n = n + 1 RETURNING id, length(CAST(current_date AS text));
s: UPDATE orders SET n = (SELECT length("current_date") FROM (SELECT current_date));
ay: UPDATE orders SET n = (SELECT length(`now()`) + length(`utc_date`)
  FROM (SELECT now(), utc_date) q);
p: INSERT INTO customers (id) VALUES (1), (2), (3) ON CONFLICT (id)
  DO UPDATE SET n = (SELECT length(now::date::text) FROM (SELECT now()) q);
ay: INSERT INTO customers (id) VALUES (1), (2), (3)
  ON DUPLICATE KEY UPDATE n = (SELECT length(`now()`) FROM (SELECT now()) q);
y: INSERT INTO customers (id) VALUES (1), (2), (3) AS new
  ON DUPLICATE KEY UPDATE n = new.id + (SELECT length(`now()`) FROM (SELECT now()) q);
a: INSERT INTO customers (id, n) SELECT id + 4000, day FROM orders;
UPDATE orders SET tag = 'x' WHERE customer IN (3, 4, 5, 6) OR n = 2;
UPDATE customers SET n = (SELECT count(*) FROM orders WHERE orders.customer = customers.id);
UPDATE customers SET amount = (SELECT sum(n) FROM events e WHERE e.name = customers.name);
UPDATE regions SET n = (SELECT count(*) FROM orders WHERE orders.n = regions.id);
UPDATE notes SET n = (SELECT count(*) FROM orders);
UPDATE customers SET n = (SELECT count(*) FROM orders) WHERE id = 4;
sp: UPDATE orders SET tag = c.tag FROM customers c WHERE c.id = orders.customer;
sp: UPDATE orders SET day = e.day FROM events e WHERE e.id = orders.id RETURNING orders.id;
ay: UPDATE orders o JOIN events e ON e.id = o.id SET o.day = e.day;
UPDATE orders SET customer = customer + 20, n = 0 WHERE id < 9;
UPDATE events SET id = 5000 WHERE id = 1;
sp: UPDATE customers SET id = id + 500 WHERE id > 110 RETURNING *;
DELETE FROM orders WHERE id IN (SELECT id FROM events WHERE n = 1);
sp: DELETE FROM orders WHERE id IN (SELECT id FROM orders ORDER BY id DESC LIMIT 2);
sp: DELETE FROM events WHERE amount > (SELECT avg(amount) FROM events) RETURNING id;
p: DELETE FROM orders o USING events e, regions r WHERE e.id = o.id AND r.id = e.n;
ay: DELETE o FROM orders o LEFT JOIN customers c ON c.id = o.customer WHERE c.id IS NULL;
DELETE FROM regions WHERE id NOT IN (SELECT customer FROM orders);
DELETE FROM orders;
"""


def for_engine(statements, engine):
    for each in statements.split(";\n")[:-1]:
        prefix, _, sql = " ".join(each.split()).partition(": ")
        if not sql or LETTERS[engine] in prefix:
            yield sql or prefix

"""Generates valid queries over the test schema whose results are fully determined."""

from random import Random

KEYS = {"customers": "id", "orders": "customer", "events": "id", "regions": "id", "notes": "id"}
COLUMNS = ["id", "customer", "n", "amount", "name", "tag", "day"]


class Generator:
    def __init__(self, seed, engine):
        self.random, self.engine, self.count = Random(seed), engine, 0

    def pick(self, *choices):
        return self.random.choice(choices)

    def maybe(self, probability):
        return self.random.random() < probability

    def source(self, depth):
        """A FROM item, and its alias with the name of its key."""
        self.count += 1
        alias, table = f"t{self.count}", self.pick(*KEYS, *["customers", "orders"] * 3)
        key = KEYS[table]
        if depth and self.maybe(0.2):
            tail = self.pick("", "", " ORDER BY id DESC LIMIT 9")
            table = f"(SELECT * FROM {table} WHERE {self.condition([(table, key)], 0)}{tail})"
        elif depth and self.maybe(0.1):
            group = self.pick(key, "n")
            items = [
                each if each == group else f"max({each}) AS {each}"
                for each in COLUMNS
                if each != "name"
            ]
            inner = (
                f"SELECT {', '.join(items)}, max(lower(name)) AS name FROM {table} GROUP BY {group}"
            )
            table = f"({inner})"
        return f"{table} {alias}", (alias, key)

    def column(self, scope, *names):
        return f"{self.pick(*scope)[0]}.{self.pick(*(names or COLUMNS))}"

    def key(self, scope):
        return ".".join(self.pick(*scope)) if self.maybe(0.8) else self.column(scope, "n", "id")

    def number(self, scope):
        one, other = (self.column(scope, "n", "amount", "id") for _ in range(2))
        return self.pick(
            one,
            one,
            one,
            f"{one} * {other}",
            f"coalesce({one}, 0) + 1",
            f"abs({one})",
            f"{one} / 4",
        )

    def value(self, scope):
        case = f"CASE WHEN {self.column(scope, 'n')} > 2 THEN 'high' ELSE 'low' END"
        return self.pick(
            self.column(scope),
            self.column(scope),
            self.key(scope),
            f"{self.column(scope, 'n')} % 3",
            f"lower({self.column(scope, 'tag')})",
            case,
        )

    def condition(self, scope, depth):
        if depth and self.maybe(0.3):
            return self.subquery_condition(scope, depth - 1)
        if self.maybe(0.25):
            one, other = self.condition(scope, depth), self.condition(scope, 0)
            return f"{self.pick('', '', 'NOT ')}({one} {self.pick('AND', 'OR')} {other})"
        key, n = self.key(scope), self.random.randint(1, 15)
        return self.pick(
            f"{key} {self.pick('=', '<', '>=', '<>')} {n}",
            f"{key} = '{n}'" if self.engine != "sqlite" else f"{n} > {key}",
            f"{key} {self.pick('', 'NOT ')}IN ({n}, 5, {self.pick(9, 12, 'NULL')})",
            f"{key} {self.pick('', 'NOT ')}BETWEEN {n} AND {n + 6}",
            f"{self.column(scope)} IS {self.pick('', 'NOT ')}NULL",
            f"{self.column(scope, 'name', 'tag')} {self.pick('=', '>', '<')} 'bob'",
            f"{self.column(scope, 'day')} >= '2024-02-01'",
            f"{self.number(scope)} > 2",
        )

    def subquery_condition(self, scope, depth):
        table, inner = self.source(depth)
        link, negation = f"{self.key([inner])} = {self.key(scope)}", self.pick("", "NOT ")
        # An unsharded MySQL can itself lose the WHERE clause if IN uses an index on this table.
        unindexed = " + 0" if self.engine == "mysql" and "GROUP BY" in table else ""
        rows = f"FROM {table} WHERE {self.condition([inner], depth)}"
        return self.pick(
            f"{negation}EXISTS (SELECT 1 {rows} AND {link})",
            f"{self.key(scope)} {negation}IN (SELECT {self.key([inner])}{unindexed} {rows})",
            f"{self.number(scope)} > (SELECT avg({inner[0]}.n) {rows})",
            f"(SELECT count(*) {rows} AND {link}) < 2",
        )

    def rows(self):
        text, first = self.source(1)
        scope, kinds = [first], ["JOIN", "JOIN", "LEFT JOIN", "LEFT JOIN", "RIGHT JOIN"]
        kinds += ["FULL JOIN"] * (self.engine in ("sqlite", "postgresql"))
        for _ in range(self.pick(0, 0, 1, 1, 2)):
            table, new = self.source(1)
            on = f"{self.key([new])} = {self.key(scope)}"
            if self.maybe(0.1):
                on = f"{new[0]}.name = {self.column(scope, 'name')}"
            scope.append(new)
            extra = f" AND {self.condition(scope, 0)}" if self.maybe(0.3) else ""
            text += f" {self.pick(*kinds)} {table} ON {on}{extra}"
        return f"FROM {text}" + (
            f" WHERE {self.condition(scope, 2)}" if self.maybe(0.6) else ""
        ), scope

    def aggregate(self, scope):
        return self.pick(
            "count(*)",
            f"count({self.pick('', 'DISTINCT ')}{self.column(scope)})",
            f"sum({self.number(scope)})",
            f"avg({self.number(scope)})",
            f"{self.pick('sum', 'avg')}(DISTINCT {self.column(scope, 'n')})",
            f"{self.pick('min', 'max')}({self.column(scope, 'n', 'amount', 'tag', 'day')})",
            f"sum({self.column(scope, 'n')}) / (count(*) + 1)",
        )

    def window(self, scope):
        function = self.pick("rank()", "count(*)", f"sum({self.column(scope, 'n', 'amount')})")
        partition = self.pick("", f"PARTITION BY {self.key(scope)} ")
        return f"{function} OVER ({partition}ORDER BY {self.column(scope)})"

    def query(self):
        """A query, and whether it determines the order of its rows."""
        rows, scope = self.rows()
        if self.maybe(0.08):
            more, other = self.rows()
            operator = self.pick("UNION", "UNION ALL", "INTERSECT", "EXCEPT")
            return (
                f"SELECT {self.key(scope)} AS k {rows} {operator} SELECT {self.key(other)} {more}",
                False,
            )
        items = [self.value(scope) for _ in range(self.pick(0, 1, 1, 2))]
        if not items or self.maybe(0.4):
            rows += f" GROUP BY {', '.join(items)}" if items else ""
            rows += f" HAVING count({self.column(scope)}) > 1" if self.maybe(0.25) else ""
            items += [self.aggregate(scope) for _ in range(self.pick(1, 2, 3))]
        elif self.maybe(0.25):
            items.append(self.window(scope))
        named = [f"{each} AS c{n}" for n, each in enumerate(items)]
        distinct = self.pick("", "", "", "DISTINCT ")
        if self.engine == "mariadb" and "GROUP BY" in rows:
            distinct = ""  # The unsharded server itself returns wrong aggregates for these.
        sql = f"SELECT {distinct}{', '.join(named)} {rows}"
        return (sql + self.order(items), True) if self.maybe(0.6) else (sql, False)

    def order(self, items):
        nulls = [""] * 3 + [" NULLS FIRST", " NULLS LAST"] * (
            self.engine in ("sqlite", "postgresql")
        )
        terms = [
            f"{self.pick(n + 1, f'c{n}', n + 1 if 'OVER' in each else each)}"
            f"{self.pick('', ' DESC')}{self.pick(*nulls)}"
            for n, each in enumerate(items)
        ]
        self.random.shuffle(terms)
        return f" ORDER BY {', '.join(terms)}{self.pick('', '', ' LIMIT 5', ' LIMIT 4 OFFSET 3')}"

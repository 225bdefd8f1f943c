"""Installs one application in the working directory and uses it. It knows nothing of primacy.

    python sqlite_applications.py NAME

Each line of the standard input starts a round, whose results become one line of JSON. The process
and its connections last for all rounds, as those of a server do.
"""

import asyncio
import json
import os
import sqlite3
import subprocess
import sys
import wave
from contextlib import closing
from itertools import count
from pathlib import Path


def command(module, *arguments):
    argv = [sys.executable, "-m", module, *arguments]
    return subprocess.check_output(argv, stdin=subprocess.DEVNULL, text=True, timeout=600)


def query(path, sql):
    with closing(sqlite3.connect(path)) as connection:
        return connection.execute(sql).fetchall()


def mlflow():
    from mlflow import MlflowClient
    from mlflow.entities import Metric, Param

    client = MlflowClient("sqlite:///app.db", "sqlite:///app.db")
    for number in count():
        experiments = [client.create_experiment(f"{name} {number}") for name in ("Fit", "fit")]
        for index, experiment in enumerate(experiments):
            run = client.create_run(experiment, run_name=f"run {number}.{index}").info.run_id
            losses = [Metric("loss", 1 / (step + index + 1), step, step) for step in range(5)]
            client.log_batch(run, losses, [Param("optimizer", ("Adam", "adam")[index])])
            client.set_terminated(run)
        model = client.create_registered_model(f"Model{number}").name
        client.create_model_version(model, f"runs:/{run}/model", run)
        client.set_registered_model_alias(model, "best", "1")
        found = {}
        for operator in ("LIKE", "ILIKE"):
            named = client.search_experiments(filter_string=f"name {operator} 'Fit%'")
            runs = client.search_runs(
                experiments, f"params.optimizer {operator} 'a%'", order_by=["metrics.loss"]
            )
            found[operator] = (
                sorted(each.name for each in named),
                [(each.info.run_name, each.data.metrics) for each in runs],
            )
        client.delete_run(run)
        history = [each.value for each in client.get_metric_history(run, "loss")]
        yield found, history, [(m.name, m.aliases) for m in client.search_registered_models()]


def datasette():
    from datasette.app import Datasette

    command("datasette", "app.db", "--create", "--get", "/-/versions.json")
    site = Datasette(["app.db"], settings={"sql_time_limit_ms": 3000, "facet_time_limit_ms": 3000})
    database = site.get_database("app")
    endless = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT max(i) FROM n"
    schema = """CREATE TABLE tree (id INTEGER PRIMARY KEY, kind, height);
        CREATE VIRTUAL TABLE tree_fts USING fts5(kind, content="tree");
        CREATE TRIGGER indexed AFTER INSERT ON tree
            BEGIN INSERT INTO tree_fts (rowid, kind) VALUES (new.id, new.kind); END"""

    async def page(path, *keys, **parameters):
        response = await site.client.get(path, params=parameters)
        return response.status_code, [response.json()[key] for key in keys]

    async def use(number):
        rows = [(kind, number + len(kind)) for kind in ("oak", "red oak", "elm")]
        await database.execute_write_many("INSERT INTO tree (kind, height) VALUES (?, ?)", rows)
        return [
            await page("/app/tree.json", "rows", "facet_results", _facet="kind", _size=5),
            await page("/app/tree.json", "rows", "filtered_table_rows_count", _search="oak"),
            await page("/app.json", "title", sql=endless, _timelimit=50),
            await page("/app.json", "error", sql="SELECT missing FROM tree"),
            (await site.client.get("/app/tree.csv?_stream=on")).text,
            [(await site.client.get(path)).status_code for path in ("/", "/app", "/app/tree/1")],
        ]

    with asyncio.Runner() as runner:
        runner.run(database.execute_write_script(schema))
        runner.run(site.invoke_startup())
        for number in count():
            yield runner.run(use(number))


def pony():
    from datetime import date, timedelta

    from pony import orm

    db = orm.Database("sqlite", str(Path("app.db").absolute()), create_db=True)

    class Customer(db.Entity):
        name = orm.Required(str, unique=True)
        profile = orm.Required(orm.Json)
        orders = orm.Set("Order")

    class Order(db.Entity):
        customer = orm.Required(Customer)
        day = orm.Required(date)
        sizes = orm.Required(orm.IntArray)

    db.generate_mapping(create_tables=True)
    for number in count():
        with orm.db_session:
            for name in ("Émile", "émile", "Ada", "ada", "gone"):
                customer = Customer(name=f"{name} {number}", profile={"tags": [name]})
                Order(customer=customer, day=date(2020, 1, 1) + timedelta(number), sizes=[number])
        with orm.db_session:
            Customer.get(name=f"gone {number}").delete()
        with orm.db_session:
            queries = [
                orm.select(c.name for c in Customer if c.name.startswith("A")),
                orm.select(c.name.upper() for c in Customer),
                orm.select(c.name for c in Customer if "ada" in c.profile["tags"]),
                orm.select(o.id for o in Order if number in o.sizes),
                orm.select((o.day.day, orm.count(o)) for o in Order),
            ]
            results = [sorted(each) for each in queries]
        yield results


def beets():
    from beets.library import Library
    from mediafile import MediaFile

    Path("config.yaml").write_text("library: app.db\ndirectory: music\nplugins: []\n")
    os.environ["BEETSDIR"] = str(Path.cwd())
    command("beets", "stats")
    library = Library("app.db", str(Path("music").absolute()))
    for number in count():
        album = Path(f"incoming{number}")
        album.mkdir()
        for track in (1, 2, 3):
            with wave.open(str(album / f"{track}.wav"), "wb") as sound:
                sound.setparams((1, 2, 8000, 0, "NONE", ""))
                sound.writeframes(bytes(1600))
            tags = MediaFile(album / f"{track}.wav")
            tags.update({"title": f"Sång {track}", "artist": "Björn", "album": f"Album {number}"})
            tags.save()
        command("beets", "import", "--noautotag", "--quiet", album)
        for item in library.items("title::3$"):
            item["plays"] = number
            item.store()
        yield (
            command("beets", "ls", "title::[12]$"),
            [(each.album, each.title, each.plays) for each in library.items("plays:0..")],
            [each.title for each in library.items(f"path:{Path('music').absolute()}")],
        )


DBT_PROJECT = {
    "dbt_project.yml": "{name: shop, profile: shop, flags: {send_anonymous_usage_stats: false}}",
    "profiles.yml": """shop: {target: dev, outputs: {dev: {type: sqlite, threads: 1, database: db,
        schema: main, schemas_and_paths: {main: app.db}, schema_directory: .}}}""",
    "models/sales.sql": """{{ config(materialized='incremental', unique_key='id') }}
        SELECT id, amount FROM {{ ref('orders') }}
        {% if is_incremental() %} WHERE id >= (SELECT max(id) FROM {{ this }}) {% endif %}""",
    "models/total.sql": """{{ config(materialized='table') }}
        SELECT sum(amount) AS amount FROM {{ ref('sales') }}""",
    "models/large.sql": "SELECT id FROM {{ ref('sales') }} WHERE amount > 10",
    "models/schema.yml": "models: [{name: sales, columns: [{name: id, data_tests: [unique]}]}]",
}


def dbt():
    from dbt.cli.main import dbtRunner

    for folder in ("models", "seeds"):
        Path(folder).mkdir()
    for name, text in DBT_PROJECT.items():
        Path(name).write_text(text)
    for number in count():
        rows = [f"{key},{10 * number + key}" for key in range(2 * number + 2)]
        Path("seeds/orders.csv").write_text("\n".join(["id,amount", *rows]))
        built = dbtRunner().invoke(["build", "--profiles-dir", "."])
        assert built.success, built
        yield [query("app.db", f"SELECT * FROM {name}") for name in ("sales", "total", "large")]


def trac():
    from trac.env import Environment
    from trac.test import MockRequest
    from trac.ticket.model import Ticket
    from trac.ticket.query import Query
    from trac.wiki.model import WikiPage

    def admin(*arguments):
        return command("trac.admin.console", "site", *arguments)

    admin("initenv", "Project", "sqlite:db/trac.db")
    site = Environment(str(Path("site").absolute()))
    for number in count():
        ticket = Ticket(site)
        ticket.populate({"summary": f"Crash {number}", "reporter": "ada", "status": "new"})
        ticket.insert()
        ticket["status"] = ("closed", "accepted")[number % 2]
        ticket.save_changes("ada", "Seen.")
        page = WikiPage(site, "Notes")
        page.text += f"Line {number}\n"
        page.save("ada", "")
        admin("milestone", "add", f"release{number}")
        admin("hotcopy", f"copy{number}")
        tickets = Query.from_string(site, "summary~=crash&order=id").execute(MockRequest(site))
        yield (
            [(each["id"], each["status"]) for each in tickets],
            admin("milestone", "list"),
            query(
                f"copy{number}/db/trac.db", "SELECT version, text FROM wiki WHERE name = 'Notes'"
            ),
        )


APPLICATIONS = {each.__name__: each for each in (mlflow, datasette, pony, beets, dbt, trac)}

if __name__ == "__main__":
    results = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)  # The applications print their progress.
    for _, result in zip(sys.stdin, APPLICATIONS[sys.argv[1]](), strict=False):
        results.write(json.dumps(result) + "\n")

"""The register of preparations, and the steps that several of them take."""

import json

THREE_HOSTS = "--node a=10.0.0.1 --node b=10.0.0.2 --node c=10.0.0.3"
PREPARATIONS = {}


def prepares(start):
    """Register a function for the part of a page that begins at `start`, a link from docs/."""

    def register(function):
        assert start not in PREPARATIONS, f"{start} has two preparations."
        PREPARATIONS[start] = function
        return function

    return register


def deploy(reader, options="", name="shop", hosts=THREE_HOSTS):
    """Follow the deployment guide without systemd, and stay in the administrator's directory."""
    reader.sh(f"primacy init --name {name} --user app {hosts} {options}")
    start_deployment(reader)


def start_deployment(reader):
    reader.sh("start_nodes $(ls bundles); eventually primacy status")


def deploy_for_applications(reader, schema):
    deploy(reader)
    reader.sh(f"primacy sql --user app --password-file app.password -c '{schema}'")
    reader.replace("app:PASSWORD", "app:" + reader.sh("cat app.password").strip())


def start_local_cluster(reader, options=""):
    """Start a cluster, and give Python the `url`, `read_url` and `store_url` that it prints."""
    reader.sh(f"primacy up {options} --json >/tmp/cluster.json")
    reader.python("""
        import json
        with open("/tmp/cluster.json") as file:
            globals().update({k: v for k, v in json.load(file).items() if k.endswith("url")})
    """)


def primary_of(reader, options=""):
    """Start a local cluster if there is none, and return its primary's state directory."""
    reader.sh(f"primacy up {options}")
    return reader.sh("echo $PWD/.primacy/$(local_cluster primary)").split()[-1]


def use_single_nodes(reader):
    """Make the page's clusters smaller, which suits a page that is not about replicas."""
    reader.replace("primacy up", "primacy up --nodes 1")


def printed(reader, command):
    """Return the standard output of a command, without its standard error."""
    reader.sh(f"({command}) >/tmp/printed")
    return reader.sh("cat /tmp/printed").strip()


def status(reader, options=""):
    """Return the cluster's status once it is healthy."""
    reader.sh(f"eventually primacy status {options}")
    return json.loads(printed(reader, f"primacy status --json {options}"))


def query(reader, statement, options=""):
    return reader.sh(f'primacy sql {options} -c "{statement}"')


def rows(reader, statement, options=""):
    lines = printed(reader, f'primacy sql --json {options} -c "{statement}"').splitlines()
    return [tuple(json.loads(line).values()) for line in lines]


def rows_of_file(reader, path, statement):
    program = f"import json, sqlite3; db = sqlite3.connect({path!r})"
    output = reader.python(f"{program}; print(json.dumps(db.execute({statement!r}).fetchall()))")
    return [tuple(row) for row in json.loads(output)]

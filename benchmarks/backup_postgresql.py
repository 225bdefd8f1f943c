"""Compares a PostgreSQL backup and restore with pgBackRest's, and measures the cost of latency.

    sudo .venv/bin/python benchmarks/backup_postgresql.py [--data pgbench|text] [--size-mb 750]

Both tools back up the same server to a local directory, pgBackRest with zstd and two processes.
Each is timed as a whole command. pgBackRest's restore leaves the recovery to the server, so a
server in single-user mode is timed with it. Every restored directory must be shut down cleanly
and have the source's rows. The second part uses MinIO behind a proxy, without and with a delay.
"""

import argparse
import os
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

from backup import command

import primacy
from primacy.cli.archive_options import CATCH_UP_S
from primacy.engines.postgresql.programs import find_bin_dir
from primacy.local.engines.postgresql import DATABASE, superuser
from primacy.node.adapters.postgresql import postgres_settings
from primacy.runtime.processes import arguments_of

sys.path.append(str(Path(__file__).parents[1]))
from tests.integration.backup.faulty_proxy import proxied
from tests.integration.backup.object_stores import minio
from tests.servers import program

DELAY_S = 0.05
HASHES = " || ".join(f"md5((i * 8 + {each})::text)" for each in range(8))
FILL = f"""CREATE TABLE t AS SELECT i, {HASHES} AS hashes, repeat('order ' || i % 1000, 80) AS note
FROM generate_series(1::int8, {{}}) i"""
ROWS_PER_MB = 970
MB_PER_SCALE = 15
TABLES = {"pgbench": "pgbench_accounts", "text": "t"}
FINGERPRINT = "SELECT sum(hashtextextended(r::text, 0)) AS fingerprint FROM {} r"


def as_postgres(*argv):
    subprocess.run(argv, check=True, user="postgres", cwd="/", stdout=subprocess.DEVNULL)


def single_user(data, sql="", *options):
    server = [find_bin_dir() / "postgres", "--single", "-D", data, "--config-file=/dev/null"]
    argv = [*server, "--log-min-messages=fatal", "--hot-standby=off", *options, DATABASE]
    return subprocess.check_output(argv, input=sql, text=True, user="postgres", cwd="/")


def timed(work, pids=()):
    """Return the elapsed seconds, and the CPU seconds of this process's children and of `pids`."""

    def cpu_s():
        stats = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids]
        ticks = sum(int(each) for fields in stats for each in fields[11:15])
        return sum(os.times()[2:4]) + ticks / os.sysconf("SC_CLK_TCK")

    os.sync()
    began_s, before_s = time.monotonic(), cpu_s()
    work()
    return time.monotonic() - began_s, cpu_s() - before_s


class Bench:
    def __init__(self, directory, rounds, data="pgbench"):
        self.directory, self.rounds, self.data = directory, rounds, data
        self.fingerprint = None
        self.peer_directory = directory / "peer"
        self.peer_directory.mkdir()
        shutil.chown(self.peer_directory, "postgres")
        self.peer = [program("pgbackrest", "pgbackrest"), f"--config={self.peer_directory}/conf"]
        self.peer.append("--stanza=bench")

    def cluster(self, **backup):
        # WAL goes to pgBackRest only while its configuration exists.
        push = f"test ! -e {self.peer_directory}/conf || {' '.join(self.peer)} archive-push %p"
        server = {"archive_mode": "on", "archive_command": push}
        settings = {
            "cluster": {"lease_ttl_s": 30.0},
            "postgresql": {"initdb_options": ["--wal-segsize=16"], "settings": server},
            "backup": backup,
        }
        url = backup.pop("url")
        return primacy.local_cluster(
            engine="postgresql", nodes=1, partitions=False, settings=settings, backup=url
        )

    def fill(self, cluster, size_mb):
        with superuser(cluster.config, cluster.primary, DATABASE) as sql:
            if self.data == "text":
                sql.execute(FILL.format(size_mb * ROWS_PER_MB))
            else:
                fill_with_pgbench(cluster, size_mb // MB_PER_SCALE)
            sql.execute("VACUUM FREEZE")
            sql.execute("CHECKPOINT")
            [(size,)] = sql.execute("SELECT pg_database_size(current_database())")
            [(self.fingerprint,)] = sql.execute(FINGERPRINT.format(TABLES[self.data]))
        cluster.wait_until_archived()
        print(f"database: {size / 1e6:.0f} MB", flush=True)

    def check_and_remove(self, data):
        control = subprocess.check_output([find_bin_dir() / "pg_controldata", data], text=True)
        if not re.search(r"state: +shut down$", control, re.M) or any(data.glob("*.signal")):
            raise SystemExit(f"{data} still needs recovery")
        if f'"{self.fingerprint}"' not in single_user(data, FINGERPRINT.format(TABLES[self.data])):
            raise SystemExit(f"{data} does not have the source's rows")
        shutil.rmtree(data)

    def own_backup(self, cluster, *options):
        pids = service_pid(cluster), postmaster_pid(cluster)
        create = ("backup", "create", *options, "--config", cluster.config_path)
        times = timed(lambda: command(*create), pids)
        status = Path(f"/proc/{pids[0]}/status").read_text()
        return *times, int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) / 1024

    def own_restore(self, *archive):
        output, results = self.directory / "restored", []
        times = timed(lambda: results.extend(command("restore", *archive, "--output", output)))
        self.check_and_remove(output)
        output.with_suffix(".store").unlink()
        return *times, results[1]

    def peer_backup(self, cluster, kind):
        backup = [*self.peer, f"--type={kind}", "backup"]
        return timed(lambda: as_postgres(*backup), [postmaster_pid(cluster)])

    def configure_peer(self, cluster):
        settings, home = postgres_settings(cluster.config, cluster.primary), self.peer_directory
        (home / "conf").write_text(
            f"[global]\nrepo1-path={home}/repo\nlock-path={home}\nlog-level-file=off\n"
            "log-level-console=error\nlog-level-stderr=error\ncompress-type=zst\nprocess-max=2\nstart-fast=y\n"
            f"[bench]\npg1-path={settings.layout.pgdata}\n"
            f"pg1-socket-path={settings.layout.sockets}\n"
            f"pg1-port={settings.peer(settings.node).port}\n"
        )
        as_postgres(*self.peer, "stanza-create")

    def peer_restore(self):
        data = self.peer_directory / "restored"

        def restore():
            as_postgres(*self.peer, f"--pg1-path={data}", "restore")
            single_user(data)

        times = timed(restore)
        self.check_and_remove(data)
        return times

    def against_peer(self, size_mb):
        archive = self.directory / "archive"
        with self.cluster(url=archive) as cluster:
            self.fill(cluster, size_mb)
            self.configure_peer(cluster)
            own, peer = partial(self.own_backup, cluster), partial(self.peer_backup, cluster)
            self.compare("full backup", partial(own, "--full"), "pgBackRest", partial(peer, "full"))
            self.compare("backup of unchanged data", own, "pgBackRest", partial(peer, "incr"))
        time.sleep(CATCH_UP_S)  # A restore waits for an archive that has just been written to.
        self.compare("restore", partial(self.own_restore, archive), "pgBackRest", self.peer_restore)
        (self.peer_directory / "conf").unlink()

    def with_latency(self, size_mb):
        def compare(what, measure):
            def delayed(delay_s):
                proxy.delay_s = delay_s
                return measure()

            self.compare(
                f"{what} with 50 ms", lambda: delayed(DELAY_S), "without", lambda: delayed(0)
            )

        with minio(self.directory) as (direct, credentials), proxied(direct) as (proxy, url):
            with self.cluster(url=url, credentials_file=str(credentials)) as cluster:
                self.fill(cluster, size_mb)
                compare("backup", partial(self.own_backup, cluster, "--full"))
            time.sleep(CATCH_UP_S)
            compare("restore", partial(self.own_restore, url, "--credentials-file", credentials))

    def compare(self, what, own, name, other):
        rounds = [(*own(), *other()) for _ in range(self.rounds)]
        own_s, own_cpu_s, peak_mb, other_s, other_cpu_s, *_ = map(
            statistics.median, zip(*rounds, strict=True)
        )
        print(
            f"{what}: {own_s:.1f} s, {own_cpu_s:.1f} s of CPU, {peak_mb:.0f} MB;"
            f" {name}: {other_s:.1f} s, {other_cpu_s:.1f} s of CPU;"
            f" {own_s / other_s:.2f} of the time",
            flush=True,
        )


def fill_with_pgbench(cluster, scale):
    fill = [find_bin_dir() / "pgbench", "-iq", "-IdtGvp", f"-s{scale}", cluster.url]
    subprocess.run(fill, check=True, capture_output=True)


def service_pid(cluster):
    processes = cluster.processes.all_of(cluster.primary)
    return next(each.pid for each in processes if arguments_of(each.pid)[-2:-1] == ["backup"])


def postmaster_pid(cluster):
    pgdata = postgres_settings(cluster.config, cluster.primary).layout.pgdata
    return int((pgdata / "postmaster.pid").read_text().split()[0])


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--size-mb", type=int, default=750)
    parser.add_argument("--data", choices=sorted(TABLES), default="pgbench")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", choices=("peer", "latency"))
    options = parser.parse_args()
    for name, part in (("peer", Bench.against_peer), ("latency", Bench.with_latency)):
        if options.only in (None, name):
            with tempfile.TemporaryDirectory() as directory:
                Path(directory).chmod(0o755)
                part(Bench(Path(directory), options.rounds, options.data), options.size_mb)


if __name__ == "__main__":
    main()

"""Compares a PostgreSQL backup and restore with pgBackRest's, and measures the cost of latency.

    sudo .venv/bin/python benchmarks/backup_postgresql.py [--size-mb 2000] [--only peer|latency]

Both tools back up the same server to a local directory, pgBackRest with zstd and two processes.
A restore includes recovery. The second part uses MinIO behind a proxy, without and with a delay.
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
from pathlib import Path

from backup import command

import primacy
from primacy.cli.archive_options import CATCH_UP_S
from primacy.daemon.adapters.postgresql import postgres_settings
from primacy.engines.postgresql.programs import find_bin_dir
from primacy.local.engines.postgresql import superuser

sys.path.append(str(Path(__file__).parents[1]))
from tests.integration.backup.faulty_proxy import proxied
from tests.integration.backup.object_stores import minio
from tests.servers import program

DELAY_S = 0.05
HASHES = " || ".join(f"md5((i * 8 + {each})::text)" for each in range(8))
FILL = f"""CREATE TABLE t AS SELECT i, {HASHES} AS hashes, repeat('order ' || i % 1000, 80) AS note
FROM generate_series(1::int8, {{}}) i"""
ROWS_PER_MB = 970


def as_postgres(*argv):
    subprocess.run(argv, check=True, user="postgres", cwd="/", stdout=subprocess.DEVNULL)


def timed(work):
    os.sync()
    began = time.monotonic()
    work()
    return time.monotonic() - began


class Bench:
    def __init__(self, directory, rounds):
        self.directory, self.rounds = directory, rounds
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
        with superuser(cluster.config, cluster.primary) as sql:
            sql.execute(FILL.format(size_mb * ROWS_PER_MB))
            sql.execute("VACUUM FREEZE")
            sql.execute("CHECKPOINT")
            [(size,)] = sql.execute("SELECT pg_database_size(current_database())")
        cluster.wait_until_archived()
        print(f"database: {size / 1e6:.0f} MB", flush=True)

    def own_backup(self, cluster):
        return timed(lambda: command("backup", "create", "--config", cluster.config_path))

    def own_restore(self, *archive):
        output = self.directory / "restored"
        os.sync()
        result = command("restore", *archive, "--output", output)
        shutil.rmtree(output)
        output.with_suffix(".store").unlink()
        return result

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
            options = ["--config-file=/dev/null", "--log-min-messages=fatal", "--hot-standby=off"]
            server = [find_bin_dir() / "postgres", "--single", "-D", data, *options]
            quiet = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL}
            subprocess.run([*server, "postgres"], check=True, user="postgres", cwd="/", **quiet)

        took_s = timed(restore)
        shutil.rmtree(data)
        return took_s

    def against_peer(self, size_mb):
        archive, full = self.directory / "archive", [*self.peer, "--type=full", "backup"]
        with self.cluster(url=archive) as cluster:
            self.fill(cluster, size_mb)
            self.configure_peer(cluster)
            backups = [
                (self.own_backup(cluster), timed(lambda: as_postgres(*full)))
                for _ in range(self.rounds)
            ]
            backup_mb = service_peak_mb(cluster)
        time.sleep(CATCH_UP_S)  # A restore waits for an archive that has just been written to.
        restores = [(*self.own_restore(archive), self.peer_restore()) for _ in range(self.rounds)]
        (self.peer_directory / "conf").unlink()
        own_s, peer_s = medians(backups)
        show("backup", own_s, "pgBackRest", peer_s, backup_mb)
        own_s, restore_mb, peer_s = medians(restores)
        show("restore", own_s, "pgBackRest", peer_s, restore_mb)

    def with_latency(self, size_mb):
        def both_ways(measure):
            results = []
            for proxy.delay_s in (DELAY_S, 0):
                results += measure()
            return results

        with minio(self.directory) as (direct, credentials), proxied(direct) as (proxy, url):
            with self.cluster(url=url, credentials_file=str(credentials)) as cluster:
                self.fill(cluster, size_mb)
                rounds = range(self.rounds)
                backups = [both_ways(lambda: [self.own_backup(cluster)]) for _ in rounds]
                backup_mb = service_peak_mb(cluster)
            time.sleep(CATCH_UP_S)
            archive = (url, "--credentials-file", credentials)
            restores = [both_ways(lambda: self.own_restore(*archive)) for _ in rounds]
        slow_s, fast_s = medians(backups)
        show("backup with 50 ms", slow_s, "without", fast_s, backup_mb)
        slow_s, restore_mb, fast_s, _ = medians(restores)
        show("restore with 50 ms", slow_s, "without", fast_s, restore_mb)


def medians(rounds):
    return map(statistics.median, zip(*rounds, strict=True))


def show(what, own_s, other, other_s, peak_mb):
    speed = f"{other_s / own_s:.2f} of the speed"
    print(f"{what}: {own_s:.1f} s, {peak_mb:.0f} MB; {other} {other_s:.1f} s; {speed}", flush=True)


def service_peak_mb(cluster):
    paths = [Path(f"/proc/{each.pid}") for each in cluster.processes.all_of(cluster.primary)]
    (service,) = [each for each in paths if b"\0backup\0" in (each / "cmdline").read_bytes()]
    return int(re.findall(r"VmHWM:\s*(\d+)", (service / "status").read_text())[0]) / 1024


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--size-mb", type=int, default=2000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", choices=("peer", "latency"))
    options = parser.parse_args()
    for name, part in (("peer", Bench.against_peer), ("latency", Bench.with_latency)):
        if options.only in (None, name):
            with tempfile.TemporaryDirectory() as directory:
                Path(directory).chmod(0o755)
                part(Bench(Path(directory), options.rounds), options.size_mb)


if __name__ == "__main__":
    main()

"""Transfers across shards keep the total, and every acknowledged one, through moves and faults."""

import signal

import pytest
from tests import coordination_services
from tests.integration.sharding.bank_runs import running

pytestmark = pytest.mark.integration
SERVERS, SOAK = pytest.mark.servers, pytest.mark.soak
services = coordination_services.services


@SERVERS
@pytest.mark.parametrize("engine", ["sqlite", pytest.param("postgresql", marks=SOAK)])
def test_clients_frozen_across_a_move_and_a_crash_of_the_shard(engine, tmp_path):
    with running(engine, tmp_path, nodes=1, cluster={"lease_ttl_s": 8}) as run:
        before = run.latest_map()
        run.freeze_clients_during_commit()
        run.clients.append(run.start_client())
        run.start_mover("split", "s1", "--to", "s2")
        run.wait_for_move(before)
        run.freeze_clients_during_commit()
        run.clients.pop().kill()
        run.group.members["s2"].kill()
        run.signal_clients(signal.SIGCONT)
        run.group.members["s2"].start()


@SOAK
@SERVERS
@pytest.mark.parametrize(
    ("engine", "fault"),
    [("sqlite", "freeze"), ("postgresql", "kill"), ("mariadb", "freeze"), ("mysql", "kill")],
)
@pytest.mark.release_on("postgresql")
@pytest.mark.release_on("mariadb")
def test_clients_mover_and_primaries_fail_during_moves(engine, fault, tmp_path):
    with running(engine, tmp_path, nodes=3, cluster={"lease_ttl_s": 6}) as run:
        before = run.latest_map()
        mover = run.start_mover("split", "s1", "--to", "s2")
        mover.send_signal(signal.SIGKILL if fault == "kill" else signal.SIGSTOP)
        getattr(run.group.members["s1"], fault)()
        run.wait_for_transfers()
        run.freeze_clients_during_commit()
        getattr(run.group.members["s2"], fault)()
        if fault == "kill":
            run.signal_clients(signal.SIGKILL)
        run.clients += [run.start_client(), run.start_client()]
        run.wait_for_move(before)
        mover.send_signal(signal.SIGCONT)
        run.signal_clients(signal.SIGCONT)
        for cluster in run.group.members.values():
            cluster.heal(wait=False)
            cluster.start()
        run.wait_for_transfers()
        run.group.members["s2"].switchover()


@SOAK
@SERVERS
@pytest.mark.parametrize("engine", ["postgresql", "mariadb"])
def test_mover_leaves_the_frozen_host_to_which_it_is_connected(engine, tmp_path):
    with running(engine, tmp_path, nodes=3, cluster={"lease_ttl_s": 6}) as run:
        before, target = run.latest_map(), run.group.members["s2"]
        run.freeze_clients_during_commit()  # Their locks keep the move from finishing early.
        run.start_mover("split", "s1", "--to", "s2")
        run.wait_for_step("prepare")
        target.freeze(target.nodes[0])
        assert run.latest_map().job
        run.signal_clients(signal.SIGCONT)
        run.wait_for_move(before)
        run.wait_for_transfers()
        target.heal()


@SOAK
@SERVERS
@coordination_services.LEAKY_CLIENTS
@pytest.mark.parametrize("engine", ["sqlite", "mysql"])
def test_agents_finish_the_work_of_killed_processes_with_etcd_and_tls(engine, services, tmp_path):
    options = {"store": services("etcd").url, "tls": True}
    with running(engine, tmp_path, nodes=1, options=options) as run:
        before = run.latest_map()
        run.start_mover("split", "s1", "--to", "s2").kill()
        run.freeze_clients_during_commit()
        run.signal_clients(signal.SIGKILL)
        run.clients.append(run.start_client())
        run.wait_for_move(before)

"""How a change of nodes edits the configuration file, and when it is refused."""

from pathlib import Path

import pytest

from primacy.config.changes import digest, refusals
from primacy.errors import AlreadyDone, Conflict, Rejected
from primacy.node.policy import policy
from primacy.operations.config_sync import take_over
from primacy.operations.membership import checks
from primacy.operations.membership.change import NodeChange, checked, edited
from primacy.operations.membership.nodes import assign_ports
from primacy.replication.records import ConfigRecord

HEAD = '# kept\n[cluster]\nname = "shop"\nengine = "sqlite"\n'
HOSTS = {name: f"127.0.0.{number}" for number, name in enumerate("abc", 1)}
TABLES = [f'[nodes.{name}]\nhost = "{host}"\n' for name, host in HOSTS.items()]
INLINE = [f'{name} = {{ host = "{host}" }}' for name, host in HOSTS.items()]
TEXT = HEAD + "".join(TABLES)
NEW = {"d": {"host": "127.0.0.4"}}
FORMS = {
    "tables": TEXT,
    "no final newline": TEXT.rstrip(),
    "scattered": TABLES[0] + HEAD + TABLES[1] + "[router]\n" + TABLES[2],
    "inline nodes": HEAD + "[nodes]\n" + "\n".join(INLINE),
    "one inline table": f"nodes = {{ {', '.join(INLINE)} }}\n" + HEAD,
    "dotted": HEAD + "[nodes]\n" + "".join(f'{n}.host = "{h}"\n' for n, h in HOSTS.items()),
    "dotted at the top": "".join(f'nodes.{n}.host = "{h}"\n' for n, h in HOSTS.items()) + HEAD,
}


def config(text):
    return checked(text, Path("/etc/primacy"))


def request(action, nodes, text=TEXT, **more):
    nodes = {name: {} for name in nodes} if isinstance(nodes, str) else nodes
    change = NodeChange(action=action, nodes=nodes, text=text, **more)
    return checks.check_request(config(text), change), change


def test_second_node_on_a_host_avoids_ports_that_are_not_yet_in_use():
    tables = {"d": {"host": HOSTS["a"]}}
    assign_ports(config(TEXT), tables, None)
    assert tables["d"]["base_port"] == config(TEXT).nodes["a"].etcd_port + 1


@pytest.mark.parametrize("text", FORMS.values(), ids=FORMS)
def test_every_toml_form_can_be_edited(text):
    assert request("add", NEW, text, acks=2)[0].active_nodes == tuple("abcd")
    assert request("remove", "b", text)[0].members == tuple("ac")


def test_edits_keep_comments_and_can_be_repeated():
    text = edited(TEXT, NEW)
    assert text.startswith("# kept")
    assert edited(text, NEW) == text


def test_joining_node_does_not_count_for_durability():
    after, change = request("add", NEW, edited(TEXT, {}, {"acks": "all"}))
    joining = policy(config(change.first_text(change.text)))
    assert (joining.acks, joining.ack_nodes, after.acks) == (2, tuple("abc"), 3)


def test_limit_of_nine_applies_to_voters_only():
    many = {f"r{n}": {"host": f"127.0.1.{n}"} for n in range(1, 8)}
    with pytest.raises(Rejected, match="at most 9 nodes can vote"):
        request("add", many)
    after, _ = request("add", {name: table | {"voter": False} for name, table in many.items()})
    assert (len(after.members), policy(after).never_promote) == (10, set(many))


@pytest.mark.parametrize(
    ("action", "nodes", "reason"),
    [
        ("add", {"a": {"host": "127.0.0.9"}}, "already exists"),
        ("add", {"a": {"host": HOSTS["a"], "database": False}}, "already exists"),
        ("add", {'x"]\n[hooks': {"host": "127.0.0.4"}}, "name"),
        ("remove", "ax", "no node 'x'"),
        ("remove", "bc", "--acks 0"),
        ("remove", "abc", "no node would be left"),
    ],
)
def test_invalid_requests(action, nodes, reason):
    with pytest.raises(Rejected, match=reason):
        request(action, nodes)


def test_a_repeated_request_has_had_its_effect():
    for action, nodes in (("add", {"a": {"host": HOSTS["a"]}}), ("remove", "x")):
        with pytest.raises(AlreadyDone):
            request(action, nodes)


def test_changed_initdb_options_are_not_said_to_apply_after_a_restart():
    text = TEXT.replace("sqlite", "postgresql")
    changed = text + '[postgresql]\ninitdb_options = ["--locale=C"]\n'
    (problem,) = refusals(config(text), config(changed))
    assert "only when a cluster is created" in problem.rule


def test_paxos_members_are_fixed():
    with pytest.raises(Rejected, match="fixed"):
        request("add", NEW, HEAD + 'consensus = "paxos"\n' + "".join(TABLES))


def test_removal_needs_a_majority_and_enough_replicas():
    after, change = request("remove", "c")
    checks.check_majority(after, change, ["a", "b"])
    checks.check_durability(after, change, ["a", "b"], override=None)
    with pytest.raises(Conflict, match="lose the majority"):
        checks.check_majority(after, change, ["a", "c"])
    with pytest.raises(Conflict, match="durability policy"):
        checks.check_durability(after, change, ["a", "c"], override=None)
    with pytest.raises(Rejected, match="durability set"):
        checks.check_durability(after, change, ["a", "b"], override=2)


def test_node_that_missed_changes_takes_the_nodes_but_no_program(tmp_path):
    path, text = tmp_path / "primacy.toml", edited(edited(TEXT, NEW), {"c": None})
    path.write_text(TEXT)

    def offer(text):
        return take_over(path, ConfigRecord(version=2, text=text, base="?", digest=digest(text)))

    assert "hooks.role_changed" in offer(text + '[hooks]\nrole_changed = ["true"]\n')[1]
    assert offer(text) == (True, "")
    assert "primacy node" in str(refusals(config(TEXT), config(text))[0])


SINGLE = HEAD + TABLES[0]
SINGLE_OF_INIT = SINGLE + '[durability]\nacks = 0\non_timeout = "block"\n'
"""As releases up to 0.8.0 wrote it."""
REPLICAS = {name: {"host": HOSTS[name]} for name in "bc"}


def grown(text, nodes=REPLICAS, override=None, **more):
    after, change = request("add", nodes, text, **more)
    checks.check_durability(after, change, [], override=override)
    return after, config(change.first_text(text))


def test_single_node_becomes_synchronous_once_its_replicas_have_joined():
    after, joining = grown(SINGLE)
    assert (config(SINGLE).acks, joining.acks, after.acks) == (0, 0, 1)
    assert grown(SINGLE, {"b": REPLICAS["b"]})[0].acks == 1


def test_growth_stops_at_an_acks_of_zero_until_it_is_confirmed_or_changed():
    with pytest.raises(Rejected, match="--acks 1, or --acks 0"):
        grown(SINGLE_OF_INIT)
    assert grown(SINGLE_OF_INIT, acks=1)[0].acks == 1
    assert grown(SINGLE_OF_INIT, override=1)[0].acks == 0
    _, change = request("add", REPLICAS, SINGLE_OF_INIT, acks=0)
    confirmed = change.final_text(change.first_text(SINGLE_OF_INIT))
    assert grown(confirmed, NEW)[0].acks == 0


@pytest.mark.parametrize("keys", [{"purpose": "analytics"}, {"voter": False}, {"database": False}])
@pytest.mark.parametrize("text", [SINGLE, SINGLE_OF_INIT])
def test_node_that_cannot_acknowledge_needs_no_decision(text, keys):
    assert grown(text, {"b": REPLICAS["b"] | keys})[0].acks == 0


def test_shrinking_to_one_node_is_no_choice_of_asynchronous_replication():
    with pytest.raises(Rejected, match="pass --acks 0"):
        request("remove", "bc")
    _, change = request("remove", "bc", acks=0)
    first = change.first_text(TEXT)
    with pytest.raises(Rejected, match="--acks 1"):
        grown(change.final_text(first))
    assert not config(change.restored_text(first)).durability.model_fields_set


def test_default_of_acks_does_not_fall_to_zero_unasked():
    two = HEAD + TABLES[0] + TABLES[1]
    reserved = two + 'purpose = "analytics"\n'
    assert [each.key for each in refusals(config(two), config(reserved))] == ["durability.acks"]
    assert refusals(config(two), config(reserved + "[durability]\nacks = 0\n")) == []

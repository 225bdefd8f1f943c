"""The prepared scenarios show what they describe, and `primacy compare` matches the theory."""

import json
from typing import get_args

import pytest
from msgspec.structs import replace

from primacy.cli.main import exit_code_of
from primacy.sim.lab.nodes import Algorithm
from primacy.sim.lab.recording import record
from primacy.sim.lab.scripts import SCENARIOS, Action


def play(name, **changes):
    return record(replace(SCENARIOS[name].script, **changes))


def leader_counts(recording, after_s=0, before_s=99):
    frames = [frame for frame in recording.frames if after_s < frame.at_s < before_s]
    return {sum(node.can_act for node in recording.states[frame.state]) for frame in frames}


@pytest.mark.parametrize("algorithm", ["raft", "paxos", "bully", "ring"])
def test_scenarios_tell_quorums_from_plain_elections(algorithm):
    has_quorum = algorithm in ("raft", "paxos")
    split, lost, paused = (
        play(name, algorithm=algorithm) for name in ("split-brain", "no-quorum", "paused-leader")
    )
    assert max(leader_counts(split)) == (1 if has_quorum else 2)
    assert max(leader_counts(lost, 4, 8)) == (0 if has_quorum else 1)
    assert any(frame.kind == "rejected" for frame in paused.frames) == has_quorum
    assert [leader_counts(each, 11) for each in (split, lost, paused)] == [{1}] * 3


def test_proposers_duel_until_they_back_off():
    proposals = SCENARIOS["duelling-proposers"].script.actions[:2]
    endless = play("duelling-proposers", actions=proposals, duration_s=5)
    assert "decided" not in {node.role for node in endless.states[-1]}
    assert {node.role for node in play("duelling-proposers").states[-1]} == {"decided"}


@pytest.mark.parametrize("algorithm", get_args(Algorithm))
def test_action_keeps_the_frames_before_it(algorithm):
    frames = play("paused-leader", algorithm=algorithm).frames
    for position in range(0, len(frames), len(frames) // 5):
        frame = frames[position]
        earlier = SCENARIOS["paused-leader"].script.actions[: frame.actions_done]
        actions = (*earlier, Action(frame.at_s, "crash", 2, position))
        branch = play("paused-leader", algorithm=algorithm, actions=actions).frames
        assert branch[: position + 1] == frames[: position + 1]
        crash = next(each for each in branch if each.actions_done == len(actions))
        assert (crash.text, crash.at_s) == ("Crashed node 2.", frame.at_s)


def test_compare_matches_the_theory(capsys):
    n = 9
    assert exit_code_of(["compare", "--nodes", str(n), "--seeds", "1", "--json"]) == 0
    rows = {(row["algorithm"], row["scenario"]): row for row in json.loads(capsys.readouterr().out)}
    assert rows["bully", "crash-highest"]["messages"] == n - 1
    assert rows["bully", "crash-lowest"]["messages"] == n * n - n - 1
    ring = rows["ring", "crash-lowest"]["messages_by_kind"]
    assert ring == {"Election": n, "Coordinator": n - 2, "Ack": 2 * n - 3}
    for (algorithm, scenario), row in rows.items():
        splits = algorithm in ("bully", "ring") and scenario in ("partition", "pause")
        assert row["max_leaders"] == (2 if splits else 1)
    assert rows["raft", "pause"]["max_claimants"] == 2


def test_adaptive_detector_waits_longer_only_on_a_noisy_network(capsys):
    assert exit_code_of(["compare", "--detectors", "--seeds", "1", "--json"]) == 0
    rows = {(row["detector"], row["scenario"]): row for row in json.loads(capsys.readouterr().out)}
    adaptive, fixed = rows["adaptive", "jitter"], rows["fixed 2 s", "jitter"]
    assert adaptive["false_alarms_per_hour"] < fixed["false_alarms_per_hour"] / 10
    assert rows["adaptive", "steady"]["time_to_detect_s"] < adaptive["time_to_detect_s"]


@pytest.mark.parametrize("sizes", ["", "2", "66", "3,,5", "three", "²"])
def test_compare_refuses_bad_sizes(sizes, capsys):
    assert exit_code_of(["compare", "--nodes", sizes]) == 2
    assert "from 3 to 65" in capsys.readouterr().err

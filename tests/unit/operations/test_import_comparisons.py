"""An import finds exactly the rows and definitions that differ."""

import random
from collections import Counter

import pytest

from primacy.operations.importing.comparing import unmatched
from primacy.operations.importing.definitions import parse


@pytest.mark.parametrize("seed", range(30))
def test_rows_are_paired_off_with_their_duplicates(seed):
    rng = random.Random(seed)
    sides = [sorted(rng.choices(range(-3, 4), k=rng.randrange(9))) for _ in range(2)]
    missing, surplus = unmatched(*(zip(each, each, strict=True) for each in sides))
    wanted, present = map(Counter, sides)
    assert (Counter(missing), Counter(surplus)) == (wanted - present, present - wanted)


def script(entries, key):
    entry = "\n--\n-- Name: {}; Type: {}; Schema: public; Owner: admin\n--\n\n{}\n\n"
    body = "".join(entry.format(*each) for each in entries)
    return f"\\restrict {key}\n{body}\n--\n-- PostgreSQL database dump complete\n--\n{key}"


@pytest.mark.parametrize("seed", range(30))
def test_every_statement_counts_but_not_the_order_or_the_loaders_grants(seed):
    rng = random.Random(seed)
    texts = ["SELECT 1;", "--\n", "\n--\n-- PostgreSQL database dump complete", "é\r"]
    entries = [
        (rng.choice(["a", "b; c"]), rng.choice(["VIEW", "ACL"]), "".join(rng.choices(texts, k=3)))
        for _ in range(5)
    ]
    parsed = parse(script(entries, "one"))
    rng.shuffle(entries)
    lent = ("TABLE t", "ACL", "GRANT SELECT ON TABLE public.t TO primacy_import;")
    assert parse(script([*entries, lent], "other")) == parsed
    name, kind, text = entries.pop()
    assert parse(script([*entries, (name, kind, f"{text}x")], "one")) != parsed

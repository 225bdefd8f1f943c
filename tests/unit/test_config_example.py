"""The configuration file that the manual shows is valid, and the defaults in it are true."""

import re
import tomllib
from pathlib import Path

import pytest

from primacy.cli.init_file import InitOptions, checked, rendered

PAGE = Path(__file__).parents[2] / "docs/manual/configuration-file.md"
SQLITE, *SECTIONS = re.findall(r"```toml\n(.*?)```", PAGE.read_text(), re.DOTALL)
POSTGRESQL = "".join(SECTIONS) + re.sub(
    r"^\[(router|sqlite)\]\n(.+\n)*", "", SQLITE, flags=re.MULTILINE
).replace('engine = "sqlite"', 'engine = "postgresql"')
FILES = {"sqlite": SQLITE, "postgresql": POSTGRESQL}


@pytest.mark.parametrize("engine", FILES)
def test_file_is_valid_and_its_commented_keys_show_the_defaults(engine, tmp_path):
    config = checked(FILES[engine], tmp_path)
    explicit, count = re.subn(r"^# (\w+ = )", r"\1", FILES[engine], flags=re.MULTILINE)
    assert (config.cluster.engine, count > 10) == (engine, True)
    assert checked(explicit, tmp_path).model_dump() == config.model_dump()


def test_file_names_the_files_that_init_creates():
    nodes = (("a", "10.0.0.1"), ("b", "10.0.0.2"), ("c", "10.0.0.3"))
    options = InitOptions(
        name="shop", engine="sqlite", nodes=nodes, user="app", has_tls=True, has_token=True
    )
    written, shown = tomllib.loads(rendered(options)), tomllib.loads(SQLITE)
    for section in ("tls", "api", "sqlite"):
        assert written[section].items() <= shown[section].items()

"""docs/reference/settings.md lists every environment variable, and the sources of its generated tables are sound."""

from __future__ import annotations

import re
from pathlib import Path

import click
import pytest

import zcluster
from tests.bin_scripts import import_from_bin
from tests.reference_page import code, section
from zcluster import config
from zcluster.cli.lifecycle.up import SETTING_FLAGS, up
from zcluster.cli.shared.settings import parse_value

PACKAGE = Path(zcluster.__file__).parent
IN_WORDS = ("", "none", "a majority")


@pytest.mark.parametrize("setting", config.RULES)
def test_a_setting_has_a_valid_default_and_changes_in_one_way(setting: str) -> None:
    rules, default = config.RULES[setting], getattr(config.Settings(), setting)
    assert config.make_settings(**{setting: default}) == config.Settings()
    assert bool(rules.bounds) == isinstance(default, int)
    assert sum(map(bool, (rules.restarts, rules.scales, rules.while_stopped, rules.never))) <= 1
    assert set(rules.restarts) <= {"replica", "router", "worker", "jobs", "gateway", "archiver"}


def test_the_help_of_up_states_the_declared_defaults() -> None:
    default = import_from_bin("tables.commands").default
    stated = {option.name: default(option) for option in up.params if isinstance(option, click.Option)}
    values = {name: parse_value(name, stated[name]) for name in SETTING_FLAGS if stated[name] not in IN_WORDS}
    assert {"nodes", "engine", "checkpoint_bytes"} <= values.keys()
    assert values == {name: getattr(config.Settings(), name) for name in values}


def test_environment_variables() -> None:
    source = "".join(path.read_text() for path in PACKAGE.rglob("*.py"))
    actual = set(re.findall(r"\bZCLUSTER_[A-Z_]*[A-Z]\b", source)) | set(
        re.findall(r"environ(?:ment)?\.get\(\"(\w+)\"", source)
    )
    named = {name.split("=")[0] for name in code(section("Environment variables"))}
    usual = {"TMPDIR", "PYTHONPATH", "XDG_RUNTIME_DIR", "DISPLAY", "WAYLAND_DISPLAY", "RAY_JOB_ID"}  # standard meanings
    assert actual - named - usual == set()

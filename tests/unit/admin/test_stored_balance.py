"""The default policy of earlier releases was called `round_robin`, and is `auto`."""

from __future__ import annotations

import json

import pytest

from zcluster import config
from zcluster.admin import directory
from zcluster.errors import InvalidInput

NAMES_OF_0_6_0 = ("round_robin", "random", "least_loaded", "power_of_two")


@pytest.mark.parametrize("balance", [*config.BALANCERS, "mine:policy"])
def test_each_policy_is_stored_under_a_name_that_earlier_releases_know(balance, tmp_path, monkeypatch):
    monkeypatch.setenv("ZCLUSTER_SOCKETS", str(tmp_path))
    monkeypatch.setattr(directory, "balance_paths", lambda spec, given: ())
    directory.create("one", config.make_settings(balance=balance), directory=tmp_path / "one")
    assert config.load_spec(tmp_path / "one").settings.balance == balance
    stored = json.loads((tmp_path / "one" / "cluster.json").read_text())["settings"]
    assert stored["balance"] in (*NAMES_OF_0_6_0, "mine:policy")


@pytest.mark.parametrize(("stored", "read"), [("round_robin", "auto"), ("random", "random")])
def test_settings_of_an_earlier_release_keep_their_behaviour(stored, read):
    assert config.from_stored({"balance": stored, "nodes": 5, "of_the_future": 1}) == {
        "balance": read,
        "nodes": 5,
        "queue_order": "arrival",
    }


@pytest.mark.parametrize("name", config.NAMED_BALANCERS)
def test_hyphens_name_the_same_policy(name):
    settings = config.make_settings(balance=name.replace("_", "-"))
    assert settings.balance == name
    assert directory.differences(settings, {"balance": name.replace("_", "-")}) == {}


@pytest.mark.parametrize("balance", ["round robin", "round--robin", 5, None, ["auto"]])
def test_any_other_spelling_is_refused_with_the_choices(balance):
    with pytest.raises(InvalidInput, match="one of auto, round_robin, "):
        config.make_settings(balance=balance)

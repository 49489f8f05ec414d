"""constraints.txt holds only names and versions, and fits pyproject.toml on every Python."""

import tomllib
from itertools import chain

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.bin_scripts import ROOT


def applying(lines, python):
    environment = {"python_version": python, "python_full_version": f"{python}.0"}
    return [one for one in map(Requirement, lines) if one.marker is None or one.marker.evaluate(environment)]


@pytest.mark.parametrize("python", ["3.11", "3.12", "3.13", "3.14", "3.15"])
def test_every_requirement_has_one_version_that_fits(python):
    text = (ROOT / "constraints.txt").read_text()
    assert "://" not in text
    versions = {}
    for pin in applying(text.splitlines()[1:], python):
        (specifier,) = pin.specifier
        assert specifier.operator == "==" and pin.name not in versions
        versions[pin.name] = specifier.version
    pyproject = tomllib.loads((ROOT / "pyproject.toml").read_text())
    project = pyproject["project"]
    groups = [*project["optional-dependencies"].values(), *pyproject["dependency-groups"].values()]
    for wanted in applying(chain(project["dependencies"], *groups), python):
        if wanted.name != project["name"]:
            version = versions.get(canonicalize_name(wanted.name))
            assert version and version in wanted.specifier, f"{wanted}: run bin/renew-constraints --keep"

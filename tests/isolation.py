"""A pytest plugin that finds tests which pass only after another test has used their cluster.

A parallel run can give any test of a module to a process that has run none of the others, so such a test fails now and
then. `--isolated` chooses the tests that share a fixture, and gives each of them new fixtures.
"""

import pytest


def pytest_addoption(parser):
    parser.addoption("--isolated", action="store_true", help="only tests that share a fixture, each with a new one")


def shares_a_fixture(item):
    """Fixtures that all tests have, such as pytest's own, do not count."""
    for definitions in item._fixtureinfo.name2fixturedefs.values():
        definition = definitions[-1]
        if definition.scope != "function" and definition.baseid.startswith("tests/"):
            return True
    return False


def pytest_collection_modifyitems(config, items):
    if config.option.isolated:
        config.hook.pytest_deselected(items=[item for item in items if not shares_a_fixture(item)])
        items[:] = [item for item in items if shares_a_fixture(item)]


@pytest.hookimpl(trylast=True)
def pytest_runtest_teardown(item):
    if item.config.option.isolated:
        item.session._setupstate.teardown_exact(None)  # as after the last test of a run

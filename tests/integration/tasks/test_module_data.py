"""Data of a module follows the program, unless tasks write it. The scripts run as in `test_program`."""

from __future__ import annotations

import ast
import re
import textwrap

import pytest

from tests.integration.tasks.module_patterns import OF_BOTH, OF_EACH_PROCESS, OF_THE_PROGRAM
from tests.integration.tasks.scripts import script

STEPS = 5
HEAD = """
import contextlib, importlib, io, runpy, warnings
from unittest import mock
warnings.simplefilter("error")
sys.stderr = errors = io.StringIO()
sys.excepthook = lambda *error: __import__("traceback").print_exception(*error, file=sys.__stderr__)
def notices():
    lines = errors.getvalue().splitlines()
    errors.seek(0); errors.truncate()
    return lines
"""
PATTERNS = f"""
outcomes = {{}}
for name in NAMES:
    module, twin = importlib.import_module(name), importlib.import_module(name + "_twin")
    seen, alone, direct = [run(module.task, 0)], [twin.task(0)], []
    for n in range(1, {STEPS}):
        module.step(n)
        seen.append(run(module.task, n))
        alone.append(twin.task(n))
    mirror = importlib.import_module(name + "_mirror")
    for n in range(1, {STEPS}):
        mirror.step(n)
        direct.append(__import__("copy").deepcopy(mirror.task(n)))
    outcomes[name] = dict(seen=seen, alone=alone, direct=direct, notices=notices())
print(outcomes)
"""


def check(directory, text, *command, **modules):
    for name, source in modules.items():
        (directory / f"{name}.py").write_text(textwrap.dedent(source).replace("MODULE", name))
    return script(directory, HEAD + textwrap.dedent(text), *command)


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory):
    sources = {name: pattern.source for name, pattern in (OF_EACH_PROCESS | OF_BOTH).items()} | OF_THE_PROGRAM
    modules = {f"m_{name}{copy}": text for name, text in sources.items() for copy in ("", "_twin", "_mirror")}
    text = f"NAMES = {[f'm_{name}' for name in sources]}\n{PATTERNS}"
    printed = ast.literal_eval(check(tmp_path_factory.mktemp("patterns"), text, **modules))
    return {name.removeprefix("m_"): outcome for name, outcome in printed.items()}


def reported(outcome):
    return sorted(re.search(r"tasks write m_\w+\.(\S+),", notice)[1] for notice in outcome["notices"])


@pytest.mark.parametrize("name", OF_EACH_PROCESS)
def test_data_that_tasks_write_belongs_to_each_process(outcomes, name):
    assert outcomes[name]["seen"] == outcomes[name]["alone"]
    assert reported(outcomes[name]) == sorted(OF_EACH_PROCESS[name].notices)


@pytest.mark.parametrize("name", OF_THE_PROGRAM)
def test_other_data_follows_the_program(outcomes, name):
    assert outcomes[name]["seen"][1:] == outcomes[name]["direct"]
    assert outcomes[name]["notices"] == []


@pytest.mark.parametrize("name", OF_BOTH)
def test_each_field_has_its_own_owner(outcomes, name):
    assert outcomes[name]["seen"] == [(n + 1, n) for n in range(STEPS)]
    assert reported(outcomes[name]) == sorted(OF_BOTH[name].notices)

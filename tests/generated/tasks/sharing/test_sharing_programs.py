"""A task gets the program's data as it was at the submit, with the same sharing (docs/task-state.md)."""

from __future__ import annotations

import pytest

from tests.depth import SEED, deep
from tests.generated.tasks.sharing import pictures
from tests.generated.tasks.sharing.judging import running
from tests.generated.tasks.sharing.programs import HOMES, Generator


@pytest.mark.medium
@pytest.mark.parametrize("home", HOMES)
def test_tasks_see_the_objects_of_the_program(home, tmp_path, monkeypatch):
    monkeypatch.setenv("ZCLUSTER_HOME", str(tmp_path / "home"))
    count = deep(8)
    with running() as runs:
        for seed in range(SEED * count, (SEED + 1) * count):
            program = Generator(seed, home=home).program()
            if failure := runs.first_failure(program):
                program, failure = runs.shrink(program, failure)
                pytest.fail(f"seed {seed}: {failure.symptom}: {failure.detail}\n{program.describe()}", pytrace=False)
        assert runs.compared_calls >= 12 * count


@pytest.mark.medium
def test_the_oracle_tells_a_stale_value_from_a_copy():
    def symptom(expected, found):
        return pictures.compare(pictures.picture(expected)[0], pictures.picture(found)[0], ())[0]

    row, other = [1], [1]
    assert symptom([row, row], [other, other]) == "right"
    assert symptom([row, row], [row, [2]]) == "wrong value"
    assert symptom([row, row], [row, other]) == symptom([row, other], [row, row]) == "wrong sharing"

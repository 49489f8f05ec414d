"""The differential test notices differences, and accepts only those that name their remedy."""

from pathlib import Path

import pytest

from tests.differential.verdict import Outcome, Program, judge

RIGHT = Outcome(0, "42\n", "")


def problems(header: str = "", **changed: Outcome) -> list[str]:
    program = Program.parse(Path("example.py"), header)
    return [text.splitlines()[0] for text in judge(program, dict.fromkeys(program.modes, RIGHT) | changed)]


def test_equal_answers_pass() -> None:
    assert problems() == []


@pytest.mark.parametrize("mode", ["spawn", "default", "forked"])
@pytest.mark.parametrize(
    "outcome", [Outcome(0, "41\n", "a warning"), Outcome(1, "42\n", ""), Outcome(None, "42\n", "")]
)
def test_another_answer_a_failure_or_a_hang_is_a_difference(mode: str, outcome: Outcome) -> None:
    assert problems(**{mode: outcome}) == [f"{mode} differs from fork"]


@pytest.mark.parametrize("outcome", [Outcome(0, "", ""), Outcome(1, "42\n", "")])
def test_a_program_without_an_answer_proves_nothing(outcome: Outcome) -> None:
    assert problems(fork=outcome, spawn=outcome, default=outcome, forked=outcome)


def test_a_deliberate_difference_must_name_its_remedy() -> None:
    header, refusal = "# refused in default: use fork\n", Outcome(1, "", "Unpicklable: use fork")
    assert problems(header, default=refusal) == []
    assert problems(header, default=Outcome(0, "41\n", "")) == ["default does not name the remedy 'use fork'"]
    assert problems(header, default=refusal, forked=refusal) == ["forked differs from fork"]


def test_joblib_programs_are_compared_with_loky() -> None:
    assert problems("with backend():", joblib=Outcome(0, "41\n", "")) == ["joblib differs from loky"]


def test_the_headers_of_the_corpus_are_valid() -> None:
    assert [Program.parse(path, path.read_text()) for path in Path(__file__).parent.glob("corpus/*.py")]
    with pytest.raises(ValueError, match="modes needs"):
        Program.parse(Path("example.py"), "# modes: fork spawn\n")


def passes_on_dask(name: str, outcome: Outcome) -> bool:
    return not judge(Program.parse(Path(name), "").on_dask(), {"fork": RIGHT, "dask": outcome})


def test_on_dask_only_the_listed_notice_excuses_a_difference() -> None:
    notice = "zcluster: on Dask, the output of tasks"
    assert passes_on_dask("output_of_tasks.py", Outcome(0, "", notice))
    assert not passes_on_dask("output_of_tasks.py", Outcome(0, "", ""))
    assert not passes_on_dask("set_up_numpy.py", Outcome(0, "", notice))
    assert not passes_on_dask("example.py", Outcome(0, "", notice))


def test_on_dask_a_needless_notice_fails() -> None:
    assert passes_on_dask("example.py", RIGHT)
    assert not passes_on_dask("example.py", RIGHT._replace(stderr="zcluster: on Dask, the output of tasks"))

"""A runner repeats the set-up at the top of the script with the effect that it had in the program, or warns."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.tasks.scripts import script

LIBRARY = """
def _make():
    options = {}
    return options.__setitem__, options.copy
set_option, options = _make()
"""
"""Its state is out of reach, as that of a C library is: only repeating the calls recreates it."""


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "site-packages/library.py").write_text(LIBRARY)
    return tmp_path


def check_options(directory: Path, setup: str, expected: dict[str, object]) -> None:
    """Run `setup` at the top of a script; the program and its task must both have these options."""
    head = 'sys.path.append("site-packages")\nimport library\n'
    tail = f"""
def read(): return library.options()
if __name__ == "__main__":
    assert read() == {expected!r}, read()
    assert run(read) == {expected!r}, run(read)
"""
    script(directory, head + setup + tail)


def test_a_constant_condition_is_not_taken_for_a_progress_flag(directory: Path) -> None:
    setup = """
PRELOAD, done = False, False
def configure():
    global done
    if PRELOAD: library.set_option("eager", True)
    if done: pass
    else: library.set_option("once", 1)
    done = True
configure()
"""
    check_options(directory, setup, {"once": 1})


def test_a_loop_keeps_its_variables_and_skips_what_it_skipped(directory: Path) -> None:
    setup = """
for name in ("a", "skipped", "bb", "last", "never"):
    if name == "skipped": continue
    if name == "last": break
    length = len(name)
    library.set_option(name, length)
"""
    check_options(directory, setup, {"a": 1, "bb": 2})


def test_a_failed_import_leads_to_the_same_fallback(directory: Path) -> None:
    setup = """
try:
    import an_accelerator_that_is_not_installed
    library.set_option("fast", True)
except ImportError:
    library.set_option("slow", True)
"""
    check_options(directory, setup, {"slow": True})


def test_set_up_in_a_block_that_is_not_repeated_is_reported(directory: Path) -> None:
    (directory / "mode").write_text("fast")
    script(
        directory,
        """
        import warnings
        sys.path.append("site-packages")
        import library
        with open("mode") as file:
            library.set_option("mode", file.read())
        def read(): return library.options()
        if __name__ == "__main__":
            with warnings.catch_warnings(record=True) as caught:
                runner.submit(read)
            (message,) = [str(warning.message) for warning in caught]
            assert "library.set_option" in message and "initializer" in message, message
        """,
    )

"""The error for a part that cannot be sent names the variable that holds it, and a remedy."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.tasks.scripts import check


@pytest.mark.medium
def test_error_names_the_global_or_the_attribute_around_the_part(tmp_path: Path) -> None:
    text = """
        import rich.console, screens, zcluster
        console = rich.console.Console()
        screens.current = rich.console.Console()
        screens.sources = {"rows": (number for number in [1])}
        for name, task in {
            "the global console": lambda: console.print("row"),
            "screens.current": lambda: screens.current.print("row"),
            "screens.sources": lambda: next(screens.sources["rows"]),
        }.items():
            try:
                run(task)
            except zcluster.Unpicklable as error:
                assert name in str(error) and "in an initializer" in str(error), error
            else:
                raise AssertionError(name)
    """
    check(tmp_path, text, screens="current = sources = None")

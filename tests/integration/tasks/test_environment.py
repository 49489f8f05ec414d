"""A task has its program's working directory and warning filters, also after they change."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.tasks.scripts import script

pytestmark = pytest.mark.medium


def test_task_follows_the_program_into_a_new_directory_of_the_same_name(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        import os, shutil
        from pathlib import Path
        def save(): Path("result").touch()
        if __name__ == "__main__":
            latest = Path("latest").absolute()
            for clear in (int, lambda: latest.rename(latest.with_name("previous")), lambda: shutil.rmtree(latest)):
                clear()
                latest.mkdir()
                os.chdir(latest)
                run(save)
                assert os.listdir(latest) == ["result"]
        """,
    )


def test_changes_are_found_while_the_working_directory_is_removed(tmp_path: Path) -> None:
    script(
        tmp_path,
        """
        import os
        def arguments(): return sys.argv[1:]
        if __name__ == "__main__":
            os.mkdir("gone"); os.chdir("gone"); os.rmdir("../gone")
            for word in "abc":
                sys.argv[1:] = [word]
                assert run(arguments) == run(arguments) == [word]
        """,
    )


def test_task_has_the_warning_filters_of_the_context_of_its_submit(tmp_path: Path) -> None:
    program = """
        import warnings
        class Loud(Warning): pass
        def raises(category):
            try: warnings.warn("lossy", category)
            except category: return True
            return False
        if __name__ == "__main__":
            for category in (UserWarning, Loud):
                assert not run(raises, category)
                with warnings.catch_warnings(action="error", category=category):
                    assert run(raises, category)
                    warnings.simplefilter("ignore", category)
                    assert not run(raises, category)
                    warnings.simplefilter("error", category)
                    assert run(raises, category)
                assert not run(raises, category)
    """
    script(tmp_path, program, "-X", "context_aware_warnings=1", "script.py")

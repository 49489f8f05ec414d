"""A slow submit says why, once, and `ZCLUSTER_LIBRARIES` treats a checkout as installed."""

from __future__ import annotations

import textwrap
from pathlib import Path

import pytest

from tests.integration.tasks.scripts import script

HEAD = """
import os, warnings
from zcluster.tasks.shipping import waits
sys.stderr = sys.stdout
warnings.simplefilter("error")
"""


def test_the_notice_names_the_package_before_it_has_been_read(tmp_path: Path) -> None:
    (tmp_path / "large").mkdir()
    (tmp_path / "large/__init__.py").write_text("from . import a, b, c")
    for name in ("large/a", "large/b", "large/c", "small"):
        (tmp_path / f"{name}.py").write_text("")
    text = """
        import small, large
        from zcluster.tasks.shipping.setup import own_modules
        os.environ["ZCLUSTER_LIBRARIES"] = "tests"
        def seconds(): return 0.8 * sum(name.startswith("large") for name in own_modules.known())
        def fake_clocks():
            waits.monotonic = seconds
            waits.time = type("Time", (), {"thread_time": seconds})
            waits.notify = lambda text: print(round(seconds(), 1), *(word for word in text.split() if "=" in word))
        fake_clocks()
        runner.submit(lambda: large.a)
    """
    assert script(tmp_path, HEAD + textwrap.dedent(text)) == "2.4 ZCLUSTER_LIBRARIES=tests,large\n"


def test_named_packages_and_modules_count_as_installed(tmp_path: Path) -> None:
    for name in ("src/pack/__init__", "src/pack/part", "src/pack_more", "single", "space/inner", "elsewhere/odd"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / f"{name}.py").write_text("value = 1")
    text = """
        import importlib.util
        from zcluster.tasks.shipping.setup import own_modules
        sys.path.append("src")
        import pack.part, pack_more, single, space.inner
        spec = importlib.util.spec_from_file_location("mapped", "elsewhere/odd.py")  # as an editable install's finder
        if __name__ == "__main__": sys.modules["mapped"] = importlib.util.module_from_spec(spec)
        assert "pack" in own_modules.loaded()
        os.environ["ZCLUSTER_LIBRARIES"] = " pack , single,,space mapped,unknown,../,sys,tests"
        assert list(own_modules.loaded()) == ["pack_more"]
        assert run(lambda: pack.part.value + single.value + space.inner.value) == 3
    """
    assert script(tmp_path, HEAD + textwrap.dedent(text)) == ""


@pytest.mark.parametrize("function", ["predict", "lambda: predict()"])
@pytest.mark.parametrize(("seconds", "checks"), [(0.125, 8), (0.01, 50)])
def test_the_advice_on_a_global_comes_once_after_a_second_or_in_a_loop(tmp_path, function, seconds, checks):
    text = f"""
        import itertools
        from zcluster.tasks.shipping.globals import variables
        model = list(range(5000))
        def predict(): return model[0]
        def fake_clock(): variables.monotonic = itertools.count(0, {seconds}).__next__
        fake_clock()
        for number in range(60):
            runner.submit({function})
            print(number)
    """
    lines = script(tmp_path, HEAD + textwrap.dedent(text)).splitlines()
    (notice,) = (line for line in lines if not line.isdigit())
    assert "the global model" in notice
    assert "track_changes=False" in notice
    assert checks // 2 <= lines.index(notice) <= checks


@pytest.mark.parametrize(("seconds", "changes", "notices"), [(0.004, 60, 1), (2, 5, 0), (0.0002, 800, 0)])
def test_a_global_that_changes_before_each_submit_gets_the_advice(tmp_path, seconds, changes, notices):
    text = f"""
        import itertools
        from zcluster.tasks.shipping.globals import variables
        settings, results = [3], [0]
        def score(): return settings[0]
        def main():
            variables.thread_time = itertools.count(0, {seconds}).__next__
            for results[0] in range({changes}):
                runner.submit(score)
        main()
    """
    lines = script(tmp_path, HEAD + textwrap.dedent(text)).splitlines()
    assert ["the global results" in line and "track_changes=False" in line for line in lines] == [True] * notices


def test_timing_a_changed_global_leaves_a_mocked_clock_alone(tmp_path):
    text = """
        import time
        from unittest import mock
        options = {"level": 1}
        def level(): return options["level"]
        def main():
            run(level)
            with mock.patch("time.thread_time", side_effect=[3.0]):
                options["level"] = 2
                print(run(level), time.thread_time())
        main()
    """
    assert script(tmp_path, text) == "2 3.0\n"

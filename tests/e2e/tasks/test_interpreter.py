"""Tasks have the program's Python and, in a private pool, its options. zcluster's own processes work with them."""

from __future__ import annotations

import subprocess
import sys
import sysconfig
import textwrap
import venv
from pathlib import Path

import pytest

import zcluster

IMPORT_PATH = [str(Path(zcluster.__file__).parents[1]), sysconfig.get_path("purelib")]
OPTIONS = """
    def options():
        flags = [flag for flag in repr(sys.flags).split() if not flag.startswith("safe_path")]
        return flags, sys.warnoptions, [sys._xoptions.get(name) for name in ("utf8", "mine")]

    def use_store():
        with zcluster.connect() as client:
            client.kv.put("key", b"value")
            return client.kv.get("key")
"""


def run(directory: Path, text: str, *options: str, python: str | Path = sys.executable) -> None:
    """Run a script that brings its own libraries, as pex does. It must succeed without a word on standard error."""
    head = f"import sys\nsys.path += {IMPORT_PATH}\nimport zcluster\n"
    (directory / "main.py").write_text(head + textwrap.dedent(text))
    command = [python, *options, "main.py"]
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=120, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, "done\n", ""), done.stdout + done.stderr


@pytest.mark.medium(only=["strict"])
@pytest.mark.parametrize(
    "options",
    [
        pytest.param("-bb -Werror -Xdev -Xutf8=0 -Xwarn_default_encoding -Xmine -I -S", id="strict"),
        pytest.param("-OO -E -s", id="optimized"),
    ],
)
def test_private_pools_have_the_programs_options(tmp_path: Path, options: str) -> None:
    program = """
    if __name__ == "__main__":
        with zcluster.Executor(1) as pool:
            got = [pool.submit(options).result(), pool.submit(use_store).result()]
        for _ in range(2):  # the second gets the cluster of the first
            with zcluster.Pool(1) as pool:
                got.append(pool.apply(options))
        print("done" if got == [options(), b"value", options(), options()] else got)
    """
    run(tmp_path, OPTIONS + program, *options.split())


def test_running_cluster_keeps_its_options(tmp_path: Path) -> None:
    program = """
    with zcluster.LocalCluster(nodes=1, workers=1) as cluster, zcluster.Executor(name=str(cluster.directory)) as pool:
        assert pool.submit(options).result()[2] == [None, None]
    print("done")
    """
    run(tmp_path, OPTIONS + program, "-Xmine")


@pytest.mark.medium
def test_task_has_the_programs_python_and_a_named_actor_the_clusters(tmp_path: Path) -> None:
    venv.create(tmp_path / "bare", symlinks=True)  # zcluster's own processes could not start with this one
    (tmp_path / "tools.py").write_text("import sys\nclass Tool:\n    def python(self): return sys.executable")
    with zcluster.LocalCluster(nodes=1, workers=1) as cluster:
        program = f"""
        import os
        from tools import Tool

        def python():
            return sys.executable

        def python_in_own_pool():
            with zcluster.Executor(1) as pool:
                return pool.submit(python).result()

        with zcluster.connect({str(cluster.directory)!r}) as client:
            assert client.submit(python).result() == sys.executable
            assert client.submit(python_in_own_pool).result() == sys.executable
            assert client.options(name="tool").actor(Tool).python().result() == {sys.executable!r}
            assert client.submit(python).result() == sys.executable
        os.unlink(sys.executable)
        with zcluster.Executor(name={str(cluster.directory)!r}, initializer=int) as pool:  # which has new runners
            assert pool.submit(python).result() == {sys.executable!r}
        print("done")
        """
        run(tmp_path, program, python=tmp_path / "bare" / "bin" / "python")


@pytest.mark.small
def test_only_zclusters_own_imports_are_exempt_from_being_lazy(tmp_path: Path) -> None:
    """Python 3.14 has no lazy imports, and ignores the option."""
    program = """
    if sys.version_info >= (3, 15):
        sys.set_lazy_imports_filter(lambda importer, name, names: name != "wave")
    zcluster.Executor
    import colorsys, wave
    assert "wave" in sys.modules and ("colorsys" in sys.modules) == (sys.version_info < (3, 15))
    print("done")
    """
    run(tmp_path, program, "-Xlazy_imports=all")


@pytest.mark.medium
def test_cluster_works_if_all_imports_are_lazy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Python 3.14 ignores the variable."""
    monkeypatch.setenv("PYTHON_LAZY_IMPORTS", "all")
    (tmp_path / "shop.py").write_text("import zcluster\n@zcluster.job\ndef double(number): return 2 * number")
    (tmp_path / "unused.py").write_text("print('imported')" if sys.version_info >= (3, 15) else "")
    program = """
    import subprocess, unused

    def command(*words):
        subprocess.run([sys.executable, "-m", "zcluster", "-q", *words], check=True, stdout=subprocess.DEVNULL)

    command("up", "--nodes", "1", "--workers", "1", "--wait", "2m")
    try:
        command("deploy", "shop", "--timeout", "2m")
        with zcluster.connect() as client:
            client.kv.put("key", b"value")
            assert client.kv.get("key") == b"value"
            assert client.submit(pow, 2, 10).result() == 1024
            assert client.jobs.enqueue("shop:double", 21).result() == 42
    finally:
        command("down")
    print("done")
    """
    run(tmp_path, program)

"""Which of the user's modules `submit` finds, in the current directory and on PYTHONPATH."""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import zcluster

FILES = ("here/work.py", "other/work.py", "other/lexers/py.py", "namesakes/test.py")
CASES = {  # the current directory, Python's options and the module; with -P, the path is that of the installed command
    "command follows PYTHONPATH": ("here", ["-P"], "work"),
    "python -m prefers the current directory": ("here", [], "work"),
    "submodule named py": ("here", [], "lexers.py"),
    "namesake of an unused standard module": ("namesakes", [], "test"),
}


def submit(cluster, root, directory, options, module):
    path = filter(None, [os.environ.get("PYTHONPATH"), str(root / "other"), str(root / "here")])
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(path), "PYTHONSAFEPATH": ""}
    command = [sys.executable, *options, "-m", "zcluster", "-c", str(cluster.directory), "submit", f"{module}:origin"]
    done = subprocess.run(command, cwd=root / directory, env=environment, capture_output=True, text=True, check=False)
    return f"error {done.returncode}" if done.returncode else done.stdout.strip()


def main():
    with tempfile.TemporaryDirectory() as directory, zcluster.LocalCluster(nodes=1, workers=1) as cluster:
        root = Path(directory).resolve()
        for name in FILES:
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(f"def origin(): return {name!r}")
        print(json.dumps({name: submit(cluster, root, *case) for name, case in CASES.items()}))


if __name__ == "__main__":
    main()

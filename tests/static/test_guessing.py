"""Only the listed modules look into a program's source, bytecode, heap or frames, or use a library's private names.

The list only shrinks. `bin/checks/guessing.py` prints each use.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.bin_scripts import ROOT, load_script

GUESSING = load_script("checks/guessing.py")

# This list only shrinks. `bin/checks/guessing.py` explains the kinds, and prints each use.
MAY_GUESS = {
    "actors/process.py": "heap",
    "actors/server.py": "frames",
    "actors/sources.py": "frames source",
    "actors/stacks.py": "frames heap private",
    "actors/unseen.py": "private",
    "adapters/calls.py": "bytecode",
    "admin/deploying/job_program.py": "private",
    "admin/deploying/job_runner.py": "private",
    "base/pickles.py": "private",
    "client/channel.py": "private",
    "client/shield.py": "frames private",
    "coordination/values.py": "private",
    "jobs/databases/connections.py": "private",
    "jobs/databases/sqlalchemy_writes.py": "private",
    "errors.py": "private",
    "executor.py": "private",
    "futures/on_engine.py": "private",
    "gateway/server.py": "private",
    "gateway/stopping.py": "heap",
    "host/guest/fakes.py": "private",
    "host/guest/modules.py": "private",
    "joblib.py": "private",
    "jobs/workflow/branches/shielding.py": "private",
    "jobs/workflow/call_site.py": "bytecode frames",
    "jobs/workflow/direct.py": "frames",
    "jobs/host.py": "frames",
    "jobs/workflow/stacks.py": "frames",
    "objects/interrupts.py": "bytecode frames",
    "host/platform/linux.py": "private",
    "host/platform/portable/exits.py": "private",
    "host/platform/portable/polling.py": "private",
    "host/platform/portable/processes.py": "private",
    "services/error_log.py": "frames",
    "tasks/shipping/calls.py": "private",
    "tasks/shipping/description.py": "private",
    "tasks/shipping/globals/changes.py": "private",
    "tasks/shipping/globals/inherited.py": "private",
    "tasks/shipping/globals/merging.py": "bytecode",
    "tasks/shipping/globals/reach.py": "frames",
    "tasks/shipping/pickling/arrays.py": "private",
    "tasks/shipping/pickling/bytecode.py": "bytecode",
    "tasks/shipping/pickling/classes.py": "private",
    "tasks/shipping/pickling/cloudpickle_internals.py": "private",
    "tasks/shipping/pickling/futures.py": "private",
    "tasks/shipping/pickling/mocks.py": "private",
    "tasks/shipping/pickling/modules.py": "private",
    "tasks/shipping/pickling/multiprocessing.py": "private",
    "tasks/shipping/pickling/pickler.py": "source",
    "tasks/shipping/pickling/rebuild.py": "source",
    "tasks/shipping/pickling/reducers.py": "private",
    "tasks/shipping/pickling/special_types.py": "private source",
    "tasks/shipping/pickling/value_types.py": "private",
    "tasks/shipping/program.py": "private",
    "tasks/shipping/script.py": "frames source",
    "tasks/shipping/setup/effects.py": "bytecode",
    "tasks/shipping/setup/environment.py": "private",
    "tasks/shipping/setup/excerpts.py": "bytecode source",
    "tasks/shipping/setup/logs.py": "private",
    "tasks/shipping/setup/module_reach.py": "bytecode heap",
    "tasks/shipping/setup/module_state.py": "heap private",
    "tasks/shipping/setup/own_modules.py": "bytecode private source",
    "tasks/shipping/setup/ownership/data_flow.py": "bytecode source",
    "tasks/shipping/setup/registries.py": "heap private",
    "tasks/shipping/setup/replay.py": "frames private",
    "tasks/shipping/setup/replay_plan.py": "source",
    "tasks/shipping/setup/scope.py": "source",
    "tasks/shipping/setup/settings.py": "private",
    "tasks/shipping/setup/top_level.py": "source",
    "tasks/shipping/setup/writes.py": "source",
    "sim/checkers/replicas.py": "frames",
    "tasks/client/completion.py": "private",
    "tasks/client/task_future.py": "private",
    "tasks/worker/fork_server.py": "private",
    "tasks/worker/runner.py": "private",
    "tasks/worker/startup.py": "private",
    "base/tracing/__init__.py": "private",
    "transport/datagrams.py": "private",
}


def breaches(package: Path, allowed: dict[str, str]) -> list[str]:
    """Describe each use that is not allowed, and each permission that is not used."""
    found = GUESSING.uses_by_module(package)
    problems = []
    for module, uses in found.items():
        for use in uses:
            if use.kind not in allowed.get(module, "").split():
                problems.append(f"{module}:{use.line} may not use {use.name} ({use.kind}); see CONTRIBUTING.md")
    for module, kinds in allowed.items():
        used = {use.kind for use in found.get(module, [])}
        problems += [f"{module} no longer needs {kind!r}; unlist it" for kind in kinds.split() if kind not in used]
    return problems


def test_exactly_the_listed_modules_guess():
    problems = breaches(ROOT / "zcluster", MAY_GUESS)
    assert not problems, "\n".join(problems)


def test_an_unlisted_use_and_a_stale_entry_are_breaches(tmp_path):
    (tmp_path / "listed.py").write_text("import ast\nimport dis")
    (tmp_path / "unlisted.py").write_text("import ast")
    (tmp_path / "mended.py").write_text("import json")
    assert breaches(tmp_path, {"listed.py": "source heap", "mended.py": "frames", "deleted.py": "private"}) == [
        "listed.py:2 may not use dis (bytecode); see CONTRIBUTING.md",
        "unlisted.py:1 may not use ast (source); see CONTRIBUTING.md",
        "listed.py no longer needs 'heap'; unlist it",
        "mended.py no longer needs 'frames'; unlist it",
        "deleted.py no longer needs 'private'; unlist it",
    ]


def kinds_in(source: str, package: Path) -> set[str]:
    (package / "sample.py").write_text(source)
    (package / "other.py").write_text("class Own:\n    def _run(self):\n        self._state = _signal = 0")
    return {use.kind for use in GUESSING.uses_by_module(package).get("sample.py", [])}


@pytest.mark.parametrize(
    ("source", "kind"),
    [
        ("import ast", "source"),
        ("def f():\n    from ast import parse as read", "source"),
        ("import inspect\ninspect.getsource(f)", "source"),
        ("from inspect import getsourcelines", "source"),
        ("import importlib\nimportlib.import_module('ast')", "source"),
        ("import json, dis as listing", "bytecode"),
        ("__import__('dis')", "bytecode"),
        ("f.__code__.co_names", "bytecode"),
        ("import gc\ngc.get_referents(x)", "heap"),
        ("import gc as collector\nfind = collector.get_referrers", "heap"),
        ("from gc import get_objects", "heap"),
        ("import gc\ngetattr(gc, 'get_objects')", "heap"),
        ("import sys\nsys.modules['gc'].get_objects()", "heap"),
        ("import sys\nsys._getframe(1)", "frames"),
        ("import sys\nsys._current_frames()", "frames"),
        ("import inspect\ninspect.currentframe()", "frames"),
        ("from inspect import stack", "frames"),
        ("import traceback\ntraceback.walk_stack(None)", "frames"),
        ("frame.f_locals", "frames"),
        ("error.__traceback__.tb_frame", "frames"),
        ("getattr(coroutine, 'cr_frame', None)", "frames"),
        ("import _signal", "private"),
        ("import concurrent.futures._base", "private"),
        ("from asyncio.futures import _chain_future", "private"),
        ("import threading\nthreading.Thread._run", "private"),
        ("import logging\nsetattr(logging, '_state', 1)", "private"),
        ("lock._is_owned()", "private"),
        ("future._asyncio_future_blocking = True", "private"),
        ("class Mine(Theirs):\n    def run(self):\n        self._invoke_callbacks()", "private"),
        ("vars(loop)['_thread_id']", "private"),
        ("NAMES = ['sklearn._config']", "private"),
    ],
)
def test_each_form_of_guessing_is_found(tmp_path, source, kind):
    assert kinds_in(source, tmp_path) == {kind}


@pytest.mark.parametrize(
    "source",
    [
        "import gc\ngc.collect()",
        "import inspect\ninspect.signature(f)",
        "import astroid, distributed",
        "import traceback\ntraceback.format_exception(error)",
        "import os\nos._exit(os.statvfs('/').f_blocks)",
        "record._replace(a=1)._asdict()",
        "value.__dict__, value.__class__.__name__",
        "own._run(own._state), getattr(own, '_state')",
        "from zcluster.other import _helper",
        "from . import ast",
        "stack = []\nstack.append(dis)",
        "'Uses no sys._getframe.'  # import ast",
    ],
)
def test_plain_code_is_no_guessing(tmp_path, source):
    assert kinds_in(source, tmp_path) == set()

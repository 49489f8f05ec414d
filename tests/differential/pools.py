"""The pool under test, for the programs of the corpus. The environment selects it; see README.md."""

import multiprocessing
import os
import textwrap

MODE = os.environ.get("DIFFERENTIAL_MODE", "default")

context = multiprocessing.get_context(
    {"fork": "fork", "spawn": "spawn", "forked": "fork"}.get(MODE.removeprefix("ported_"))
)
"""For the program's locks, queues and values."""


def executor_class():
    if MODE in ("fork", "spawn"):
        from concurrent.futures import ProcessPoolExecutor

        return ProcessPoolExecutor
    if MODE.startswith("ported_"):
        from zcluster.futures import ProcessPoolExecutor

        return ProcessPoolExecutor
    from zcluster import Executor

    return Executor


def dask_address(workers):
    """The harness's Dask of this size, or else that of two workers."""
    return os.environ.get(f"DIFFERENTIAL_CLUSTER_{workers}", os.environ["DIFFERENTIAL_CLUSTER_2"])


def Pool(max_workers=2, **arguments):  # noqa: N802
    """A ProcessPoolExecutor or a zcluster.Executor. Ours uses a running cluster of this size if the harness has one."""
    if MODE == "dask":
        return executor_class()(dask_address(max_workers), **arguments)
    if MODE != "default":
        arguments["mp_context"] = context
    return executor_class()(os.environ.get(f"DIFFERENTIAL_CLUSTER_{max_workers}", max_workers), **arguments)


def backend(**arguments):
    """A `joblib.parallel_config` block with loky or with our backend."""
    import joblib

    if MODE != "loky":
        import zcluster.joblib  # noqa: F401

        if MODE == "dask":
            arguments["cluster"] = dask_address(2)
        elif "DIFFERENTIAL_CLUSTER_2" in os.environ:
            arguments["cluster"] = os.environ["DIFFERENTIAL_CLUSTER_2"]
    return joblib.parallel_config(backend="loky" if MODE == "loky" else "zcluster", **arguments)


def write_module(path, text):
    """Create a file beside the program, unless it exists: spawned children run the program's top level again."""
    path = os.path.join(os.environ.get("DIFFERENTIAL_DIRECTORY", "."), path)
    if not os.path.exists(path):
        os.makedirs(os.path.dirname(path), exist_ok=True)
        with open(path, "w") as file:
            file.write(textwrap.dedent(text))
    return path

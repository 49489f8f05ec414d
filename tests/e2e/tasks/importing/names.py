"""Assert that `zcluster.multiprocessing` has every name and submodule of the standard package, and is cheap."""

import importlib
import multiprocessing as standard
import pkgutil
import sys

hooks, modules = list(sys.meta_path), set(sys.modules)
ours = importlib.import_module("zcluster.multiprocessing")
assert set(sys.modules) - modules <= {"__future__", "zcluster", ours.__name__, f"{ours.__name__}.contexts"}

assert ours.__all__ == standard.__all__
differing = {name for name in dir(standard) if name[:2] != "__" and getattr(ours, name) is not getattr(standard, name)}
assert differing == {"Pool", "get_context"}
for module in pkgutil.walk_packages(standard.__path__, "multiprocessing."):
    if not module.name.endswith(("win32", ".pool")):
        assert importlib.import_module(f"zcluster.{module.name}") is importlib.import_module(module.name)
assert ours.pool.ThreadPool is importlib.import_module("multiprocessing.pool").ThreadPool
assert sys.meta_path == hooks
assert "zcluster.multiprocessing._pool" not in sys.modules

differing = {name for name in dir(standard.pool) if getattr(ours.pool, name) is not getattr(standard.pool, name)}
assert {name for name in differing if name[:2] != "__"} == {"Pool"}
assert issubclass(ours.pool.Pool, importlib.import_module("zcluster").Pool)

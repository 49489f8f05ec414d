"""Assert that `zcluster.futures` has every name and submodule of the standard package, and is cheap."""

import concurrent.futures as standard
import concurrent.futures.process as standard_process
import importlib
import inspect
import pkgutil
import sys

hooks, modules = list(sys.meta_path), set(sys.modules)
ours = importlib.import_module("zcluster.futures")
ours.ProcessPoolExecutor(1).shutdown()
loaded = {name for name in set(sys.modules) - modules if name.partition(".")[0] not in sys.stdlib_module_names}
assert loaded == {"zcluster", "zcluster.futures", "zcluster.futures.process"}

assert ours.__all__ == list(standard.__all__)
assert {name for name in ours.__all__ if getattr(ours, name) is not getattr(standard, name)} == {"ProcessPoolExecutor"}
for module in pkgutil.iter_modules(standard.__path__):
    own, other = (importlib.import_module(f"{package.__name__}.{module.name}") for package in (ours, standard))
    assert (own is other) == (module.name != "process")
names = [name for name in dir(standard_process) if name[0] != "_"]
differing = {name for name in names if getattr(ours.process, name) is not getattr(standard_process, name)}
assert differing == {"ProcessPoolExecutor"}
assert ours.process.ProcessPoolExecutor is ours.ProcessPoolExecutor
assert sys.meta_path == hooks


def parameters(package):
    found = inspect.signature(package.ProcessPoolExecutor).parameters.values()
    return [(parameter.name, parameter.kind, parameter.default) for parameter in found]


assert parameters(ours) == parameters(standard)

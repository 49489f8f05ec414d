"""Tasks can pickle the script's objects, read its source and signatures, and use its imports and directory."""

import importlib.abc
import importlib.util
import inspect
import os
import pathlib
import pickle
import sys
import typing

from pools import Pool


class Generated(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    def find_spec(self, name, path, target=None):
        return importlib.util.spec_from_loader(name, self) if name == "generated_settings" else None

    def exec_module(self, module):
        module.answer = 42


sys.meta_path.append(Generated())


class Model:
    """Weights to keep."""

    def __init__(self, weights):
        self.weights = weights


def scale(value: "Model", factor: float = 2.0, *, clip: int | None = None) -> list[float]:
    """Multiply the weights."""
    return [weight * factor for weight in value.weights]


def checkpoint(model):
    data = pickle.dumps((model, scale))
    return data, type(pickle.loads(data)[0]) is Model


def sources():
    return inspect.getsource(scale), inspect.getsource(Model)


def own_file():
    return os.path.abspath(__file__), sys.argv


def import_generated():
    import generated_settings

    return generated_settings.answer


def signature(function):
    hints = typing.get_type_hints(function)
    return str(inspect.signature(function)), hints["value"] is Model, function.__doc__


def read_relative():
    return pathlib.Path("input.txt").read_text()


if __name__ == "__main__":
    script = os.path.abspath(__file__)
    os.mkdir("data")
    os.chdir("data")
    pathlib.Path("input.txt").write_text("found")
    with Pool(1) as pool:
        data, there = pool.submit(checkpoint, Model([1])).result()
        model, function = pickle.loads(data)
        print("pickle in a task:", there, type(model) is Model, function is scale)
        print("source:", pool.submit(sources).result())
        print("file and arguments:", pool.submit(own_file).result() == (script, sys.argv))
        print("import hook:", pool.submit(import_generated).result())
        print("signature:", pool.submit(signature, scale).result())
        print("relative path:", pool.submit(read_relative).result())

"""The standard `concurrent.futures.interpreter` itself, from Python 3.14 on."""

import sys
from importlib import import_module

if sys.version_info >= (3, 14):  # for type checkers
    from concurrent.futures.interpreter import BrokenInterpreterPool as BrokenInterpreterPool
    from concurrent.futures.interpreter import InterpreterPoolExecutor as InterpreterPoolExecutor

sys.modules[__name__] = import_module("concurrent.futures.interpreter")

"""The standard `concurrent.futures.interpreter` itself."""

import sys
from concurrent.futures.interpreter import BrokenInterpreterPool as BrokenInterpreterPool
from concurrent.futures.interpreter import InterpreterPoolExecutor as InterpreterPoolExecutor
from importlib import import_module

sys.modules[__name__] = import_module("concurrent.futures.interpreter")

"""The standard `concurrent.futures.thread` itself. The imports give type checkers its names."""

import sys
from concurrent.futures.thread import BrokenThreadPool as BrokenThreadPool
from concurrent.futures.thread import ThreadPoolExecutor as ThreadPoolExecutor

sys.modules[__name__] = sys.modules["concurrent.futures.thread"]

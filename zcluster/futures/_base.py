"""The standard module that defines `Future`. Programs often import from it, because tracebacks name it."""

import sys
from concurrent.futures import *

sys.modules[__name__] = sys.modules[Future.__module__]

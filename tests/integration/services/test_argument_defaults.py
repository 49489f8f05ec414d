"""The checks of a service's arguments, in a process that has imported no part of pydantic yet."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.medium

PROGRAM = """
from zcluster.services.validation import Validator

def buy(count: int = 1): ...

assert Validator(buy, False).arguments(["2"], {}) == ((2,), {})
"""


def test_a_parameter_with_a_default_is_converted():
    subprocess.run([sys.executable, "-c", PROGRAM], check=True)

"""Equal states of a replicated object have equal checksums on every version of Python."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from zcluster.objects import digest

CHECKSUMS = """
import collections, datetime, decimal, enum, fractions, ipaddress, pathlib, random, re, runpy, sys, typing, uuid
digest_of = runpy.run_path(sys.argv[1])["digest_of"]
Color = enum.Enum("Color", "RED BLUE")
next(numbers := iter(range(5)))
values = [
    pathlib.PurePosixPath("/a/b"), pathlib.PurePosixPath("/a") / "b", pathlib.PureWindowsPath("C:/a"), {Color.RED},
    re.I | re.M, ipaddress.ip_address("::1"), ipaddress.ip_network("10.0.0.0/8"), AttributeError("x"), numbers,
    int | None, typing.Optional[int], collections.deque([1], 5), collections.OrderedDict(a=1),
    collections.Counter("aab"), collections.defaultdict(list), datetime.datetime(2030, 1, 1, tzinfo=datetime.UTC),
    decimal.Decimal("1.10"), fractions.Fraction(1, 3), random.Random(1), re.compile("a"), uuid.UUID(int=5),
    bytearray(b"a"),
]
assert digest_of(values[0]) == digest_of(values[1])
checksum, weight = digest_of(values)
print(checksum.hex(), weight)
"""


def test_every_installed_python_computes_the_same_checksum():
    pyenv = Path(os.environ.get("PYENV_ROOT", "~/.pyenv")).expanduser()
    pythons = {sys.executable}
    for minor in range(14, 20):
        pythons.update(
            pyenv.glob(f"versions/3.{minor}.*/bin/python"), [shutil.which(f"python3.{minor}", path=os.defpath)]
        )
    for python in pythons - {None}:
        output = subprocess.check_output([python, "-I", "-c", CHECKSUMS, digest.__file__], text=True)
        assert output.strip() == "3555ce57488c8648 1427", python

"""For each library, a line of source that defines the context manager `fake`."""

FAKES = {
    "freezegun": "from freezegun import freeze_time; fake = lambda: freeze_time('2044-03-01')",
    "time-machine": "from time_machine import travel; fake = lambda: travel(1e9, tick=False)",
    "pyfakefs": "from pyfakefs.fake_filesystem_unittest import Patcher as fake",
    "patch.dict": "import sys; from unittest.mock import patch; fake = lambda: patch.dict(sys.modules)",
}

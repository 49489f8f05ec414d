"""The comparison of `logging` at each submit of a `partial` sees every change that a runner would be sent."""

import logging
import time

import pytest

from zcluster.tasks.shipping.setup.logs import LoggingSnapshot


class OwnLogger(logging.Logger):
    pass


@pytest.mark.parametrize(
    ("owner", "name", "value"),
    [
        ("logger", "level", 5),
        ("logger", "propagate", False),
        ("logger", "disabled", True),
        ("logger", "filters", [bool]),
        ("logger", "handlers", [logging.NullHandler()]),
        ("logger", "__class__", OwnLogger),
        (logging.root.manager, "disable", 5),
        (logging.Formatter, "converter", time.gmtime),
        (logging, "_levelToName", {5: "TRACE"}),
        (logging, "_warnings_showwarning", print),
        (logging, "_logRecordFactory", dict),
        (logging, "_loggerClass", OwnLogger),
    ],
)
def test_each_detail_is_compared(owner, name, value):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(logging, "_warnings_showwarning", None)
        snapshot, logger = LoggingSnapshot(), logging.getLogger(__name__)
        assert snapshot.details_unchanged()
        patch.setattr(logger if owner == "logger" else owner, name, value)
        assert not snapshot.details_unchanged()

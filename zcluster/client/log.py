"""The client's logger, `logging.getLogger("zcluster")`. It is silent unless the program configures logging.

    DEBUG     a request is resent because its node was busy or did not answer
    INFO      leader changes; nodes that fall silent, join, leave or connect; a router's request for lost tasks
    WARNING   probable mistakes: a function that carries a lot of data, a cluster that was replaced

Only rare events are logged. Records are written without the connection's lock, so a handler may use the cluster.
"""

import logging
from typing import Final

LOGGER: Final = logging.getLogger("zcluster")
LOGGER.addHandler(logging.NullHandler())

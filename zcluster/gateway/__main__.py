"""`python -m zcluster.gateway CLUSTER_DIRECTORY gateway`: the gateway's process, as the supervisor starts it.

Like a job runner, it writes a report when it serves, or when it cannot start.
"""

import logging
import sys

from zcluster.api import Client
from zcluster.base.text.log_records import stderr_handler
from zcluster.config import gateway_url, load_spec
from zcluster.errors import Error
from zcluster.gateway import SERVER_PACKAGES, require_packages
from zcluster.system import log_streams
from zcluster.system.deployments import GATEWAY, Report, Reporter, write_report
from zcluster.system.entry import check_arguments, show_name
from zcluster.transport.liveness import exit_with_owner

LOGGER = logging.getLogger("zcluster.gateway")


def main(arguments: list[str]) -> int:
    """Serve the cluster in the directory `arguments[0]`, and return the exit code."""
    check_arguments(arguments, "zcluster.gateway CLUSTER_DIRECTORY")
    show_name(GATEWAY)
    log_streams.follow_renames(arguments[0], GATEWAY)
    exit_with_owner()
    logging.basicConfig(handlers=[stderr_handler("%(asctime)s %(levelname)s %(message)s")])
    LOGGER.setLevel(logging.INFO)
    spec = load_spec(arguments[0])
    if not spec.settings.gateway:  # it was switched off a moment ago
        return 0

    def report_ready() -> None:
        LOGGER.info("the gateway listens on %s", gateway_url(spec.settings.gateway_host, spec.settings.gateway))
        Reporter(spec.path, GATEWAY, Report(serving=True))

    try:
        require_packages(*SERVER_PACKAGES)
        from zcluster.gateway import observing, server

        listener = server.listen(spec.settings.gateway_host, spec.settings.gateway)
    except Error as error:
        LOGGER.error("%s", error)
        write_report(spec.path, GATEWAY, Report(error=str(error)))
        return error.exit_code
    with listener, Client(spec) as client:
        server.serve(client, listener, report_ready, observing.RequestMeter(spec.path))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

"""`python -m zcluster.tasks.router CLUSTER_DIRECTORY`: the router process, as the supervisor starts it."""

import gc

if __name__ == "__main__":
    gc.disable()  # until the imports are done: they make no garbage, and collecting would cost a tenth of their time

import sys

from zcluster.system import log_streams
from zcluster.system.entry import check_arguments, show_name
from zcluster.tasks.actor_hosting.router import Actors
from zcluster.tasks.router.loop import main

if __name__ == "__main__":
    gc.freeze()
    gc.enable()
    check_arguments(sys.argv[1:], "zcluster.tasks.router CLUSTER_DIRECTORY")
    show_name("router")
    log_streams.follow_renames(sys.argv[1], "router")
    sys.exit(main(sys.argv[1:], Actors))

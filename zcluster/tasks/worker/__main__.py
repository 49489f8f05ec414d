"""`python -m zcluster.tasks.worker CLUSTER_DIRECTORY NAME`: the worker process, as the supervisor starts it."""

import gc

if __name__ == "__main__":
    gc.disable()  # until the imports are done: they create no garbage, and collections take a tenth of their time

import sys

from zcluster.system.entry import check_arguments
from zcluster.tasks.actor_hosting.worker import Actors
from zcluster.tasks.worker.loop import main

if __name__ == "__main__":
    gc.freeze()
    gc.enable()
    check_arguments(sys.argv[1:], "zcluster.tasks.worker CLUSTER_DIRECTORY NAME")
    sys.exit(main(sys.argv[1:], Actors))

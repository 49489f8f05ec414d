"""`python -m zcluster.admin.job_runner CLUSTER_DIRECTORY NAME DEPLOYMENT`: the entry point of a deployed job runner.

A supervisor of 0.12.0 starts it by this name too. The code is in `deploying.job_runner`.
"""

import gc
import sys

if __name__ == "__main__":
    gc.disable()  # until the imports are done: they make no garbage, and looking for it costs a tenth of their time
    from zcluster.admin.deploying.job_runner import run_and_exit

    gc.freeze()
    gc.unfreeze()  # now in the oldest generation. Frozen, they could keep a module's files from being closed at exit
    gc.enable()
    run_and_exit(sys.argv[1:])

"""Limit the threads that numerical libraries use in this process."""

import os
import sys
from typing import Final

VARIABLES: Final = (
    "OMP_NUM_THREADS",
    "MKL_NUM_THREADS",
    "OPENBLAS_NUM_THREADS",
    "BLIS_NUM_THREADS",
    "VECLIB_MAXIMUM_THREADS",
    "NUMEXPR_NUM_THREADS",
)


def limit_threads(count: int) -> None:
    """Limit the libraries that are loaded, those that are loaded later, and those of child processes."""
    import threadpoolctl

    os.environ.update(dict.fromkeys(VARIABLES, str(count)))
    threadpoolctl.threadpool_limits(count)
    torch = sys.modules.get("torch")
    if torch is not None:  # it applies its own number to each thread that computes
        torch.set_num_threads(count)

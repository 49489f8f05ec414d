"""Messages and set-up for the pools whose workers `multiprocessing` starts."""

import sys

KILLED_STARTS_MAX = 3
"""A pool fails once all its workers, and this many more, were killed one after the other before they were ready."""
GUARD = "If the script creates the pool at its top level, move that code under `if __name__ == '__main__':`"
FORK_SERVER_FAILED = (
    "the fork server has exited while it imported the script or a preload. Its own error is above, unless that code "
    f"has called exit. {GUARD}"
)
_BY_NAME_ONLY = (
    "This pool pickles functions and classes by name, as the standard pools do. To send lambdas and local functions, "
    "use zcluster.Pool or zcluster.Executor, without import_script"
)


def name_the_remedy(error: BaseException | None) -> None:
    """Add a note to pickle's error for a lambda or a local definition. Its type and text stay the standard ones."""
    if error is not None and ("<lambda>" in str(error) or "<locals>" in str(error)):
        error.add_note(_BY_NAME_ONLY)


def stop_other_greenlets() -> None:
    """Under gevent, give this fork an event loop of its own. Unlike threads, the program's greenlets would go on."""
    hubs = sys.modules.get("gevent.hub")
    if hubs is None or "gevent.monkey" not in sys.modules:
        return
    hub, current = hubs.get_hub(), hubs.getcurrent()
    if current is not hub.parent:  # a hub that ends switches to its parent, which would be the main greenlet
        current.parent, hub.parent = hub.parent, current
    hub.destroy(destroy_loop=True)
    hubs.get_hub()

"""The `demo` command.

command  runs and narrates the demo
task     the task that the demo submits
job      the job that the demo enqueues
"""


def __getattr__(name: str) -> object:
    """Keep `from zcluster.cli.demo import demo` working."""
    if name != "demo":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    from zcluster.cli.demo.command import demo

    return demo

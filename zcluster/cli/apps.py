"""The command `apps`: the deployed modules, with their jobs, services and consumers."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from zcluster.cli.app import App, pass_app
from zcluster.cli.main import verb
from zcluster.text.escaping import escape
from zcluster.text.formatting import count_text, plural

if TYPE_CHECKING:
    from zcluster.admin.apps import AppInfo, ConsumerInfo

JOBS_SHOWN_MAX: Final = 20


@verb("apps")
@pass_app
def apps(app: App) -> None:
    """Show each deployed module with its directory, Python, jobs, services and consumers, even in a stopped cluster."""
    import msgspec

    from zcluster.admin.apps import describe_apps

    cluster = app.cluster()
    described = describe_apps(cluster)
    app.emit({"cluster": cluster.name, "apps": msgspec.to_builtins(described)})
    sections = ("\n".join(map(escape, _lines(one))) for one in described)
    app.show("\n\n".join(sections) or f"Nothing is deployed. To deploy a module: {app.command} deploy MODULE")


def _lines(deployed: AppInfo) -> Iterator[str]:
    from zcluster.cli.job_controls import relative_text

    facts = [deployed.state, f"deployed {relative_text(deployed.deployed_ms / 1000)}"]
    facts += [f"pid {deployed.pid}"] if deployed.pid else []
    facts += [plural(deployed.restarts, "restart")] if deployed.restarts else []
    yield f"{deployed.module}: {', '.join(facts)}"
    rows = [("error", deployed.error), ("directory", deployed.directory), ("python", deployed.python)]
    rows += [("env file", deployed.env_file), *(("job", name) for name in deployed.functions[:JOBS_SHOWN_MAX])]
    if (hidden := len(deployed.functions) - JOBS_SHOWN_MAX) > 0:
        rows.append(("job", f"and {hidden:,} more; --json lists all"))
    rows += [("service", name) for name in deployed.services]
    for consumer in deployed.consumers:
        rows += [("consumer", _consumer_text(consumer)), ("  problem", consumer.problem)]
        rows.append(("  last error", consumer.last_error))
    yield from (f"  {label:<12}  {text}" for label, text in rows if text)


def _consumer_text(consumer: ConsumerInfo) -> str:
    facts = [f"{consumer.running} of {plural(consumer.members, 'member')}", f"lag {count_text(consumer.lag)}"]
    facts += [plural(consumer.failures, "failure")] if consumer.failures else []
    facts += [plural(consumer.restarts, "restart")] if consumer.restarts else []
    return f"{consumer.name} ({consumer.function}): {', '.join(facts)}"

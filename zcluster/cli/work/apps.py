"""The command `apps`: the deployed modules, with their jobs, services and consumers."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

from zcluster.base.text.escaping import escape
from zcluster.base.text.formatting import count_text, nanoseconds_text, plural
from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.tasks.failures import headline

if TYPE_CHECKING:
    from zcluster.admin.deploying.apps import AppInfo, ConsumerInfo
    from zcluster.admin.status.records import MethodStatus, ServiceStatus

JOBS_SHOWN_MAX: Final = 20


@verb("apps")
@pass_app
def apps(app: App) -> None:
    """Show each deployed module with its directory, Python, jobs, services and consumers, even in a stopped cluster."""
    from zcluster.admin.deploying.apps import describe_apps
    from zcluster.admin.status.plain import plain

    cluster = app.cluster()
    described = describe_apps(cluster)
    app.emit({"cluster": cluster.name, "apps": plain(described)})
    sections = ("\n".join(map(escape, _lines(one, app.command))) for one in described)
    app.explain("\n\n".join(sections) or f"Nothing is deployed. To deploy a module: {app.command} deploy MODULE")


def _lines(deployed: AppInfo, command: str) -> Iterator[str]:
    """Yield a module's headline, and then a labelled line for each of its details that is not empty."""
    from zcluster.cli.work.jobs_controls import relative_text

    facts = [deployed.state, f"deployed {relative_text(deployed.deployed_ms / 1000)}"]
    if deployed.pid:
        facts.append(f"pid {deployed.pid}")
    if deployed.restarts:
        facts.append(plural(deployed.restarts, "restart"))
    yield f"{deployed.module}: {', '.join(facts)}"
    rows = [("error", deployed.error), ("directory", deployed.directory), ("python", deployed.python)]
    if deployed.restart_pending:
        rows.append(("restart", f"pending, because {deployed.restart_pending}. Run: {command} restart jobs"))
    if deployed.python_gone:
        rows.append(("problem", "that Python has been removed; deploy the module again with another"))
    if deployed.state == "inactive":
        rows.append(("problem", f"only the original of this cluster ran it. To deploy it here, see: {command} status"))
    rows.append(("env file", deployed.env_file))
    rows += [("job", name) for name in deployed.functions[:JOBS_SHOWN_MAX]]
    hidden = len(deployed.functions) - JOBS_SHOWN_MAX
    if hidden > 0:
        rows.append(("job", f"and {hidden:,} more; --json lists all"))
    details = {service.name: service for service in deployed.service_details}
    for name in deployed.services:
        service = details.get(name)
        if service:
            rows += [("service", _service_text(service)), ("  problem", service.problem)]
            for method in service.methods:
                rows += _method_rows(method)
        else:
            rows.append(("service", name))
    for consumer in deployed.consumers:
        rows += [("consumer", _consumer_text(consumer)), ("  problem", consumer.problem)]
        rows += [("  pace", consumer.pace), ("  last error", headline(consumer.last_error or ""))]
        rows += [("  warning", warning) for warning in consumer.warnings]
    yield from (f"  {label:<12}  {text}" for label, text in rows if text)


def _service_text(service: ServiceStatus) -> str:
    facts = [service.state]
    if service.replicas is not None:
        facts.append(plural(service.replicas, "replica"))
    counts = {"error": service.errors, "restart": service.restarts}
    facts += [plural(count, noun) for noun, count in counts.items() if count]
    return f"{service.name}: {', '.join(facts)}"


def _method_rows(method: MethodStatus) -> Iterator[tuple[str, str]]:
    from zcluster.cli.work.jobs_controls import relative_text
    from zcluster.services.overview import percentile_text

    facts = [plural(method.calls, "call")]
    if method.errors:
        facts.append(plural(method.errors, "error"))
    if method.unserved:
        facts.append(f"{method.unserved:,} unserved")
    facts.append(f"last called {relative_text(method.last_call_ms / 1000)}")
    yield "  method", f"{method.name}: {', '.join(facts)}"
    recent = method.recent
    means = {"mean wait": recent.wait_mean_seconds, "mean run": recent.run_mean_seconds}
    percentiles = {"p50": recent.latency_p50_seconds, "p99": recent.latency_p99_seconds}
    known = [f"{name} {nanoseconds_text(round(seconds * 1e9))}" for name, seconds in means.items() if seconds]
    known += [f"{name} {percentile_text(seconds)}" for name, seconds in percentiles.items() if seconds]
    yield "    recent", ", ".join([plural(recent.calls, "call"), *known])
    if method.last_error is not None:
        yield "    error", f"{relative_text(method.last_error.at_ms / 1000)}: {headline(method.last_error.text)}"


def _consumer_text(consumer: ConsumerInfo) -> str:
    facts = [consumer.state, f"{consumer.running} of {plural(consumer.members, 'member')}"]
    facts.append(f"lag {count_text(consumer.lag)}")
    if consumer.dead_letter_count:
        facts.append(f"{plural(consumer.dead_letter_count, 'dead letter')} in {consumer.dead_letters}")
    if consumer.failures:
        facts.append(plural(consumer.failures, "failure"))
    if consumer.restarts:
        facts.append(plural(consumer.restarts, "restart"))
    return f"{consumer.name} ({consumer.function}): {', '.join(facts)}"

"""The part of a status that explains why deployed services and consumers do not run.

Like the problems of jobs, these are warnings: the cluster itself is sound, so its state does not change.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from zcluster.admin.status.records import ConsumerStatus, ServiceStatus
from zcluster.base.problems import Fix, Problem

SEE_LOG: Final = Fix("logs", ("jobs",))


def explain_apps(
    services: Sequence[ServiceStatus], consumers: Sequence[ConsumerStatus]
) -> Iterator[tuple[Problem, list[Fix]]]:
    """Yield each problem of the services and consumers, with its fixes.

    One that is down gets no fix here, because the problem of its job runner has it.
    """
    for service in services:
        facts = {"service": service.name, "module": service.module, "reason": service.problem}
        if service.state == "down":
            yield Problem("service_down", facts=facts), []
        elif service.state == "failing":
            yield Problem("service_failing", facts=facts), [SEE_LOG]
    for consumer in consumers:
        facts = {"consumer": consumer.name, "module": consumer.module, "reason": consumer.problem}
        if consumer.state == "down":
            yield Problem("consumer_down", facts=facts), []
        elif consumer.state == "failing":
            yield Problem("consumer_failing", facts=facts), [SEE_LOG]
        elif consumer.state == "blocked":
            yield Problem("consumer_blocked", facts=facts), [Fix("streams", (), "mend_consumer")]

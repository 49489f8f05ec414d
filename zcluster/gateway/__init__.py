"""The HTTP gateway: the store, streams, jobs and services for programs in any language. See docs/gateway.md.

It is a client like any other, built on `client.aio`, and keeps its own state (tokens and receipts) in the store. So any
number of gateways can serve one cluster, and killing a gateway loses no state.

    __main__, server   the process: its socket, and uvicorn
    application        the ASGI application: finds the route, checks the token, turns errors into answers
    observing          counts and traces requests
    openapi            the OpenAPI document, made from the routes
    keys, streams,     the routes
    jobs, services
    uploads, forms     the body of a service's call
    transactions       writes to keys and streams, and the prediction of their results for receipts
    operations         the conditions and operations of one such write
    batches            one transaction for concurrent puts and appends
    receipts           the stored answers that make `Idempotency-Key` work
    receipt_format     the stored format of receipts; needs no optional dependency
    budget, memory     the limits on the space of receipts in the store, and on the memory of requests
    sending            sends large answers with backpressure from the reader
    refusals           answers that are sent before the request's body has been read to its end
    stopping           notices the stop of a uvicorn server
    events             server-sent events
    exchange           one request: its path, query, body, and the interruption of its waits
    admission          the gateway's copy of the tokens, and the check of a token at each write
    tokens             tokens and rights, as they are stored; needs no optional dependency
    values, problems   bytes and results as JSON; errors as `application/problem+json`

A receipt is committed in the same transaction as its write, so it must contain the results before the store has
computed them. The gateway therefore predicts the results from a snapshot, and the transaction checks that the snapshot
is still current.

Bytes from HTTP are never unpickled. They become plain JSON values or stay bytes. A request cannot name any key or
stream under the prefix `zcluster/`, where programs keep pickles. The gateway never imports a module or a function that
a request names.
"""

from __future__ import annotations

from importlib.util import find_spec
from typing import TYPE_CHECKING

from zcluster.errors import NotSupported

if TYPE_CHECKING:
    from zcluster.api import Client
    from zcluster.gateway.application import Gateway

__all__ = ["app"]

SERVER_PACKAGES = ("starlette", "uvicorn", "httptools")


def app(
    client: Client,
    *,
    receipts_bytes_max: int | None = None,
    receipt_seconds: int | None = None,
    upload_bytes_max: int | None = None,
) -> Gateway:
    """Return the gateway as an ASGI application, to run in any ASGI server or to mount in another application.

    Args:
        client: The client whose store, streams, jobs and services it offers. The caller closes it.
        receipts_bytes_max: Replaces the setting of this name. A client of a store's address has no settings.
        receipt_seconds: Replaces the setting of this name.
        upload_bytes_max: Replaces the setting of this name.

    Raises:
        NotSupported: The extra `gateway` is not installed.
        InvalidInput: A setting is out of its range.
    """
    require_packages("starlette")
    from zcluster.gateway.application import Gateway

    return Gateway(
        client,
        receipts_bytes_max=receipts_bytes_max,
        receipt_seconds=receipt_seconds,
        upload_bytes_max=upload_bytes_max,
    )


def require_packages(*names: str) -> None:
    """Raise NotSupported if one of these packages of the extra `gateway` is missing."""
    for name in names:
        if find_spec(name) is None:
            raise NotSupported(f'the gateway needs {name}; install it in a clone with: pip install ".[gateway]"')

"""`up --kv`, `--streams` and `--own-data`: check a new place for a cluster's data, and say what a change hides."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final, cast
from urllib.parse import parse_qsl, urlencode

from zcluster.adapters import ADAPTERS, check_stream_address, holds_streams
from zcluster.admin.cluster import Cluster
from zcluster.api import Client, connect
from zcluster.base.text.addresses import POSTGRES_PREFIXES, STORE_PREFIXES, hide_secrets
from zcluster.base.text.formatting import plural
from zcluster.cli.shared.app import App
from zcluster.errors import Error, InvalidInput, NotRunning
from zcluster.moving import mark
from zcluster.system import libpq_variables
from zcluster.system.outsiders import require_owner
from zcluster.system.shared_data import OWN_DATA, Addresses, read_addresses

if TYPE_CHECKING:
    from zcluster.adapters.postgres.backend import PostgresBackend

ANSWER_S: Final = 5.0


def plan_change(app: App, kv: str | None, streams: str | None, own_data: bool) -> Addresses | None:
    """Return the new place of the chosen cluster's data, or None if the flags name its present one.

    Raises:
        InvalidInput: The flags do not go together, an address is malformed, or a server refuses the login.
        Conflict: A restore into that store has not finished.
        NotRunning: No server answers at a new address.
        NotSupported: An adapter's packages are not installed.
        NoPermission: Only the cluster's owner may change it.
    """
    if own_data and (kv is not None or streams is not None):
        raise InvalidInput("--own-data contradicts --kv and --streams")
    try:
        cluster = app.cluster()
    except NotRunning:
        cluster = None
    present = OWN_DATA if cluster is None else _readable_addresses(cluster)
    wanted = OWN_DATA if own_data else _with_flags(present or OWN_DATA, kv, streams)
    if wanted == present:
        return None
    if cluster is not None:
        require_owner(cluster.directory, "change where its data is")
    if wanted != OWN_DATA:
        _try_out(app, wanted)
    if kv is not None and kv.startswith(POSTGRES_PREFIXES):
        _warn_of_variables(app, kv)
    if cluster is not None and cluster.spec.created:
        _announce(app, cluster, present, wanted)
    return wanted


def _readable_addresses(cluster: Cluster) -> Addresses | None:
    with suppress(Error):
        return read_addresses(cluster.spec)
    return None


def _with_flags(present: Addresses, kv: str | None, streams: str | None) -> Addresses:
    """Replace the addresses whose flags were given."""
    if kv is None and present == OWN_DATA:
        raise InvalidInput("--streams needs --kv etcd://…, because the positions of consumer groups are in the store")
    if kv is not None and not kv.startswith(STORE_PREFIXES):
        examples = f"{ADAPTERS['postgresql'].example} or {ADAPTERS['etcd'].example}"
        raise InvalidInput(f"--kv takes the address of PostgreSQL or etcd, such as {examples}")
    store = present.kv if kv is None else _self_contained(kv)
    if streams is None:
        return Addresses(store, "" if holds_streams(store) else present.streams)
    if not holds_streams(store) and not streams.startswith("nats://"):
        raise InvalidInput(f"--streams takes the address of NATS, such as {ADAPTERS['nats'].example}")
    check_stream_address(streams, store)
    return Addresses(store, _self_contained(streams))


def _self_contained(address: str) -> str:
    """Return an address that names the same server and the same files for TLS in any directory and environment."""
    if address.startswith(POSTGRES_PREFIXES):
        return libpq_variables.complete(address, os.environ).address
    servers, _, query = address.partition("?")
    options = dict(parse_qsl(query, keep_blank_values=True))
    files = {
        name: os.path.abspath(os.path.expanduser(options[name])) for name in options.keys() & {"ca", "cert", "key"}
    }
    if not files:
        return address
    return f"{servers}?{urlencode(options | files, safe='/@')}"


def _try_out(app: App, addresses: Addresses) -> None:
    app.transient(f"   connecting to {addresses} …")
    with connect(addresses.kv, streams=addresses.streams or None) as client:
        mark.require_whole(client.kv.get(mark.KEY, timeout=ANSWER_S))
        if addresses.streams:
            client.streams(timeout=ANSWER_S)


def _warn_of_variables(app: App, address: str) -> None:
    if needed := libpq_variables.complete(address, os.environ).needed:
        app.warn(
            f"the cluster does not remember {', '.join(needed)}. Set the same for each later `up`, command and "
            "program, or use ~/.pgpass and the options of the address instead"
        )


def warn_if_unusable(app: App, cluster: Cluster) -> None:
    """Warn if a cluster that has just been started with this process's variables cannot use its PostgreSQL."""
    addresses = _readable_addresses(cluster)
    if addresses is None or not addresses.kv.startswith(POSTGRES_PREFIXES):
        return
    app.transient(f"   connecting to {addresses} …")
    try:
        with Client(cluster.spec) as client:
            cast("PostgresBackend", client.kv.backend).check_running(ANSWER_S)
    except InvalidInput as error:
        app.warn(
            f"the cluster cannot use its data: {error}. Its processes have the variables of this command. If one such "
            f"as PGPASSWORD is missing, run `{app.command} down`, and `up` with it"
        )
    except Error as error:
        app.warn(f"the cluster cannot use its data: {error}")


def _announce(app: App, cluster: Cluster, present: Addresses | None, wanted: Addresses) -> None:
    """Warn of the data that the cluster will no longer show, and ask for consent."""
    if present == OWN_DATA:
        if contents := _own_contents(cluster):
            app.warn(
                f'the data in cluster "{cluster.name}" itself will be hidden: {contents}. It stays on disk, '
                f"and `{app.command} up --own-data` shows it again. Of that data, the new place has only "
                "what you have restored to it from a backup"
            )
    elif present is not None:
        for old, new in ((present.kv, wanted.kv), (present.streams, wanted.streams)):
            if old and hide_secrets(old) != hide_secrets(new):
                place = hide_secrets(new) or "its own nodes"
                app.warn(
                    f'cluster "{cluster.name}" will use {place} in place of {hide_secrets(old)}; no data is copied'
                )
    if wanted == OWN_DATA:
        app.warn(
            "its own data is as it was before `up --kv`: jobs and records that were waiting then are handled again"
        )
    if cluster.running:
        app.warn("the cluster restarts for this change. Restart your own programs that are connected to it")
    app.confirm("Go on?")


def _own_contents(cluster: Cluster) -> str:
    """Describe what the cluster's nodes hold. The text is empty if they are known to hold nothing."""
    if cluster.running:
        with suppress(Error), Client(cluster.spec) as client:
            queues = client.jobs.queues(timeout=ANSWER_S)
            counts = {
                "key": client.kv.count("", timeout=ANSWER_S),
                "unfinished job": sum(queue.counts["waiting"] + queue.counts["running"] for queue in queues),
                "stream": len(client.streams(timeout=ANSWER_S)),
            }
            return ", ".join(plural(count, noun) for noun, count in counts.items() if count)
    return "any keys, jobs and streams that its nodes hold"

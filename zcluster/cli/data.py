"""Verbs on the replicated store: put, get, keys, del, incr, ttl, renew, cas, checkpoint; backup, restore, recover.

Values are bytes. Text on the command line is stored as it was typed; without any, or with `-`, standard input is read.
`get` writes exactly the bytes that are stored, so that `zcluster put k < file; zcluster get k > copy` copies a file.
"""

from __future__ import annotations

import base64
import json
import os
import shlex
import sys
import time
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, Final, NoReturn

import click

from zcluster.cli.app import NOT_FOUND, NOT_SWAPPED, App, pass_app
from zcluster.cli.arguments import DURATION, complete_selector, parse_duration, quota_option
from zcluster.cli.main import LITERAL, verb
from zcluster.text.escaping import escape, escape_json
from zcluster.text.formatting import plain_table, plural, size_text

if TYPE_CHECKING:
    from collections.abc import Mapping

    from zcluster.admin.recover import Finding
    from zcluster.errors import Error, Timeout
    from zcluster.storage.backup_file import Manifest

READ_BYTES_MAX: Final = 16 << 20
"""As much as `value_bytes_max` may ever be: an endless input ends here."""

key_argument = click.argument("key")
timeout_option = click.option(
    "--timeout", type=DURATION, default=10.0, metavar="TIME", help="Time limit, including retries (default 10s)."
)


def value_bytes(text: str) -> bytes:
    """Return the bytes of a VALUE argument. `-` is standard input; bytes that are not valid text are preserved."""
    if text != "-":
        return os.fsencode(text)
    if sys.stdin is None:
        raise click.UsageError("cannot read the value from standard input: it is closed")
    data = sys.stdin.buffer.read(READ_BYTES_MAX + 1)
    if len(data) > READ_BYTES_MAX:
        from zcluster.errors import TooLarge

        raise TooLarge(f"standard input has more than {READ_BYTES_MAX:,} bytes; no value can be that long")
    return data


def value_fields(value: bytes | None, prefix: str = "value") -> dict[str, Any]:
    """A value in JSON: as text where it is text, always as base64."""
    if value is None:
        return {prefix: None, f"{prefix}_base64": None}
    try:
        text: str | None = value.decode()
    except UnicodeDecodeError:
        text = None
    return {prefix: text, f"{prefix}_base64": base64.b64encode(value).decode()}


@verb("put", context_settings=LITERAL)
@key_argument
@click.argument("value", required=False)
@click.option(
    "--ttl", type=DURATION, metavar="TIME", help="Delete the key after this time (10m, 1d), unless it is put again."
)
@timeout_option
@pass_app
def put(app: App, key: str, value: str | None, ttl: float | None, timeout: float) -> None:
    r"""Store VALUE under KEY, and wait until a majority (or accept quorum) has it on disk.

    \b
    zcluster put greeting hello
    zcluster put picture < cat.png       without VALUE, or with `-`: standard input
    """
    what = "stored"
    if value is None:
        if sys.stdin is None or sys.stdin.isatty():
            raise click.UsageError(
                f"VALUE is missing; pass it as an argument or from a file: {app.command} put KEY < FILE"
            )
        app.notice("   reading the value from standard input …")
        value = "-"
        what = "stored {:,} bytes of standard input"
    data = value_bytes(value)
    with app.connect() as client:
        revision = client.kv.put(key, data, ttl=ttl, timeout=timeout)
    app.say(f"{what.format(len(data))}, revision {revision}")
    app.emit({"key": key, "revision": revision})


def parse_consistency(text: str) -> Any:
    """Parse `linearizable`, `lease`, `eventual` or `bounded:50ms` for `kv.get`.

    Raises:
        InvalidInput: The input is invalid.
    """
    from zcluster.errors import InvalidInput

    if text in ("linearizable", "lease", "eventual"):
        return text
    kind, _, span = text.partition(":")
    try:
        if kind == "bounded":
            from zcluster.client.kv.blocking import bounded

            return bounded(ms=int(parse_duration(span or "?") * 1000))
    except ValueError:
        pass
    raise InvalidInput(f"consistency {text!r}: use linearizable, lease, eventual, or bounded:50ms")


@verb("get", context_settings=LITERAL)
@key_argument
@click.option(
    "--consistency",
    default="linearizable",
    metavar="HOW",
    help="Read consistency: linearizable (default), lease, bounded:50ms, eventual.",
)
@click.option("--meta", is_flag=True, help="Also print the revision that wrote the value.")
@timeout_option
@pass_app
def get(app: App, key: str, consistency: str, meta: bool, timeout: float) -> None:
    """Write the value of KEY to standard output, byte for byte; exit 9 if the key does not exist.

    Control characters are escaped only if the output is a terminal.
    """
    from zcluster.errors import Timeout

    how = parse_consistency(consistency)
    revision = 0
    with app.connect() as client:
        try:
            if meta:
                value, revision = client.kv.get(key, meta=True, consistency=how, timeout=timeout)
            else:
                value = client.kv.get(key, consistency=how, timeout=timeout)
        except Timeout as late:
            raise _why_late(app, late) from None
    made_by = {"revision": revision} if meta else {}
    app.emit({"key": key, "found": value is not None, **value_fields(value), **made_by})
    if value is None:
        not_found(app, f"no key {key!r}")
    if not app.json:
        app.show_value(value)
        if sys.stdout.isatty() and not value.endswith(b"\n"):
            app.say()  # for the prompt's sake; what goes to a file or pipe has the stored bytes alone
        if meta:
            app.say(f"revision {revision}")


def _why_late(app: App, late: Timeout) -> Error:
    """Explain a read's timeout from the cluster's status, which the client lacks.

    Returns:
        NoQuorum, or `late`.
    """
    from zcluster.errors import Error, NoQuorum
    from zcluster.status.judge import may_have_quorum
    from zcluster.status.records import NO_QUORUM

    try:
        status = app.cluster().describe()
    except Error:
        return late
    if status.state == NO_QUORUM and not may_have_quorum(status):
        return NoQuorum(f"there is no quorum: {late}")
    return late


@verb("keys", context_settings=LITERAL)
@click.argument("prefix", default="")
@click.option("--values", is_flag=True, help="Also print the values.")
@click.option("--count", is_flag=True, help="Print only the number of keys.")
@click.option("--after", metavar="KEY", help="List only keys that sort after KEY.")
@click.option("--limit", type=click.IntRange(0), metavar="N", help="List at most N keys.")
@timeout_option
@pass_app
def keys(
    app: App, prefix: str, values: bool, count: bool, after: str | None, limit: int | None, timeout: float
) -> None:
    r"""List the keys that begin with PREFIX (default: all keys), sorted, one per line, from a consistent snapshot.

    A key or value that cannot be printed on one line is shown as a JSON string. Use --json for exact output.

    \b
    zcluster keys user/ --limit 100                     the first page
    zcluster keys user/ --limit 100 --after user/099    the next one
    """
    from zcluster.client.kv.bulk import count_keys

    with app.connect() as client:
        if count and after is None and limit is None:
            _show_count(app, prefix, count_keys(client.kv, prefix, timeout=timeout))
            return
        pairs = client.kv.list(prefix, after=after, limit=None if limit is None else limit + 1, timeout=timeout)
    more = limit is not None and len(pairs) > limit
    if more:
        pairs.popitem()
    if count:
        _show_count(app, prefix, len(pairs))
    elif app.json:
        listed = [{"key": key, **(value_fields(value) if values else {})} for key, value in pairs.items()]
        app.emit({"prefix": prefix, "count": len(pairs), "keys": listed, **({} if limit is None else {"more": more})})
    else:
        for key, value in pairs.items():
            app.show(f"{line_text(key)}\t{value_text(value)}" if values else line_text(key))
        if more and pairs:
            app.say(f"more keys follow: --after={escape(shlex.quote(next(reversed(pairs))))}")


def _show_count(app: App, prefix: str, count: int) -> None:
    app.show(f"{count}")
    app.emit({"prefix": prefix, "count": count})


def value_text(value: bytes) -> str:
    return line_text(value.decode(errors="replace"))


def line_text(text: str) -> str:
    """
    >>> line_text("a key"), line_text("two\\nlines")
    ('a key', '"two\\\\nlines"')
    """
    return text if text.isprintable() else escape_json(json.dumps(text, ensure_ascii=False))


@verb("incr", context_settings=LITERAL)
@key_argument
@click.option("--by", type=int, default=1, metavar="N", help="Amount to add; may be negative (default 1).")
@click.option("--ttl", type=DURATION, metavar="TIME", help="Delete the key after this time; an existing ttl is kept.")
@timeout_option
@pass_app
def incr(app: App, key: str, by: int, ttl: float | None, timeout: float) -> None:
    r"""Increment the number under KEY, and print the result. A missing key counts as 0.

    \b
    zcluster incr requests/ada --ttl 1m      count requests for one minute from the first
    """
    with app.connect() as client:
        number = client.kv.increment(key, by, ttl=ttl, timeout=timeout)
    app.show(f"{number}")
    app.emit({"key": key, "number": number})


def not_found(app: App, text: str) -> NoReturn:
    if not app.json:
        app.error(text)
    raise click.exceptions.Exit(NOT_FOUND)


@verb("ttl", context_settings=LITERAL)
@key_argument
@timeout_option
@pass_app
def show_ttl(app: App, key: str, timeout: float) -> None:
    """Print the seconds until KEY expires, or `never`; exit 9 if the key does not exist. See also `renew`."""
    with app.connect() as client:
        seconds = client.kv.ttl(key, timeout=timeout)
        exists = seconds is not None or client.kv.get(key, timeout=timeout) is not None
        if seconds is None and exists:  # it may have been put, with a ttl, between the two reads
            seconds = client.kv.ttl(key, timeout=timeout)
    app.emit({"key": key, "found": exists, "ttl_seconds": seconds})
    if not exists:
        not_found(app, f"no key {key!r}")
    app.show("never" if seconds is None else f"{seconds:.3f}")


@verb("renew", context_settings=LITERAL)
@key_argument
@click.option(
    "--ttl", type=DURATION, metavar="TIME", help="New ttl, counted from now (default: the key's current ttl)."
)
@timeout_option
@pass_app
def renew(app: App, key: str, ttl: float | None, timeout: float) -> None:
    """Restart the ttl of KEY, or set a new one, without changing its value; exit 9 if the key does not exist."""
    with app.connect() as client:
        renewed = client.kv.renew(key, ttl, timeout=timeout)
    app.emit({"key": key, "renewed": renewed})
    if not renewed:
        not_found(app, f"no key {key!r}")
    app.say("renewed")


@verb("del", context_settings=LITERAL)
@click.argument("key", required=False)
@click.option("--prefix", metavar="TEXT", help="Instead of KEY: delete all keys with this prefix, atomically.")
@click.option("--dry-run", is_flag=True, help="With --prefix: list the keys without deleting them.")
@timeout_option
@pass_app
def delete(app: App, key: str | None, prefix: str | None, dry_run: bool, timeout: float) -> None:
    """Delete KEY, or all keys with a prefix; exit 9 if no key matches.

    On a terminal, --prefix asks for confirmation. In a script, an empty prefix (every key) needs --yes. The prefix
    `user` also matches `users/ada`, so end it with the separator, as in `user/`.
    """
    if (key is None) == (prefix is None):
        raise click.UsageError("del takes either a KEY or --prefix TEXT")
    if key is None:
        _delete_prefix(app, prefix or "", dry_run, timeout)
        return
    if dry_run:
        raise click.UsageError("--dry-run requires --prefix")
    with app.connect() as client:
        existed = client.kv.delete(key, timeout=timeout)
    app.emit({"key": key, "existed": existed})
    if not existed:
        not_found(app, f"no key {key!r}")
    app.say("deleted")


def _delete_prefix(app: App, prefix: str, dry_run: bool, timeout: float) -> None:
    from zcluster.client.kv.bulk import delete_all

    if not (prefix or dry_run or app.yes or app.can_ask):  # as from --prefix "$UNSET"
        raise click.UsageError("an empty --prefix matches every key; nothing was deleted. To confirm, add --yes")
    with app.connect() as client:
        names = list(client.kv.list(prefix, timeout=timeout)) if dry_run or app.can_ask else None
        if names and not dry_run:
            app.confirm(f"Delete {plural(len(names), 'key')}, from {names[0]!r} to {names[-1]!r}?")
        app.notice("   deleting …")
        deleted = 0 if dry_run or names == [] else delete_all(client.kv, prefix, timeout=timeout)
    app.emit({"prefix": prefix, "deleted": deleted, **({"would_delete": names} if dry_run else {})})
    if dry_run and names:
        app.show("\n".join(map(line_text, names)))
        app.say(f"would delete {plural(len(names), 'key')}")
    elif deleted:
        app.say(f"deleted {plural(deleted, 'key')}")
    else:
        not_found(app, f"no key begins with {prefix!r}")


@verb("cas", context_settings=LITERAL)
@key_argument
@click.argument("values", nargs=-1, metavar="[EXPECTED] [NEW]")
@click.option("--absent", is_flag=True, help="Instead of EXPECTED: require that the key does not exist.")
@click.option("--delete", "remove", is_flag=True, help="Instead of NEW: delete the key.")
@timeout_option
@pass_app
@click.pass_context
def cas(
    ctx: click.Context, app: App, key: str, values: tuple[str, ...], absent: bool, remove: bool, timeout: float
) -> None:
    r"""Set KEY to NEW if its current value is EXPECTED; otherwise change nothing and exit 6.

    \b
    zcluster cas lock --absent me        take it if it is free
    zcluster cas lock me you             hand it over
    zcluster cas lock you --delete       release it
    """
    wanted = 2 - absent - remove
    if len(values) != wanted:
        names = ["EXPECTED"] * (not absent) + ["NEW"] * (not remove)
        raise click.UsageError(
            f"cas takes KEY {' '.join(names)} here; {len(values)} given after KEY".replace("  ", " ")
        )
    if values.count("-") > 1:
        raise click.UsageError("only one value can come from standard input")
    data = [value_bytes(value) for value in values]
    expected = None if absent else data[0]
    new = None if remove else data[-1]
    with app.connect() as client:
        swapped = client.kv.cas(key, expected, new, timeout=timeout)
    app.emit({"key": key, "swapped": swapped})
    if not swapped:
        if not app.json:
            app.error(f"not swapped: {key!r} {'exists' if absent else 'has a different value or does not exist'}")
        ctx.exit(NOT_SWAPPED)
    app.say("deleted" if remove else "swapped")


@verb("checkpoint")
@click.option("-t", "--timeout", type=DURATION, default=30.0, metavar="TIME", help="Time limit (default 30s).")
@pass_app
def checkpoint(app: App, timeout: float) -> None:
    """Write a checkpoint on every running node. The nodes keep serving requests."""
    cluster = app.running_cluster("checkpoints")
    indices = cluster.checkpoint(timeout)
    for node, index in indices.items():
        app.show(f"{node}  {index:,}")
    missing = [node.name for node in cluster.spec.nodes if node.name not in indices]
    if missing:
        app.say(f"not written by {' '.join(missing)}, which did not answer")
    app.emit({"cluster": cluster.name, "checkpoints": indices, "missing": missing})


# -- backup and restore -----------------------------------------------------------------------------------------------
POLITE: Final = 15
"""By how much this process lowers its priority: the cluster serves meanwhile, on the same processors."""

file_argument = click.argument("file", metavar="FILE")
STDIO: Final = "-"
"""Standard output of `backup`, standard input of `restore` and of `backup --verify`; `./-` is a file."""
STDIO_NAMES: Final = (STDIO, "/dev/stdout")


def _source(file: str) -> Path | BinaryIO:
    if file != STDIO:
        return Path(file)
    if sys.stdin is None or sys.stdin.isatty():
        raise click.UsageError("standard input has no backup; name a file, or redirect one: < FILE")
    return sys.stdin.buffer


def _target(app: App, file: str) -> Path | BinaryIO:
    if file not in STDIO_NAMES:
        return Path(file)
    if sys.stdout.isatty():
        raise click.UsageError("refusing to write a backup to a terminal; name a file, or redirect it: backup - > FILE")
    app.output_taken = True
    return sys.stdout.buffer


@verb("backup")
@file_argument
@click.option(
    "--node",
    metavar="NODE",
    help="Take the backup from this node (default: a follower).",
    shell_complete=complete_selector,
)
@click.option("--force", is_flag=True, help="Replace FILE if it exists (as --yes does).")
@click.option("--verify", "only_verify", is_flag=True, help="Check the integrity of FILE instead of writing a backup.")
@click.option("-t", "--timeout", type=DURATION, default=30.0, metavar="TIME", help="Time limit (default 30s).")
@pass_app
def backup(app: App, file: str, node: str | None, force: bool, only_verify: bool, timeout: float) -> None:
    r"""Save all keys and streams of a running cluster to FILE (`-`: standard output), without downtime.

    The backup contains every write that was acknowledged before the command started. An existing file is not replaced
    (exit 6) unless you pass --force. --verify and `restore` detect a modified or truncated backup (exit 8).

    \b
    zcluster backup - | gzip > monday.zb.gz
    zcat monday.zb.gz | zcluster -c copy restore -
    """
    from zcluster.admin.backup import backup as save
    from zcluster.admin.restore import check_backup

    if only_verify:
        manifest = check_backup(_source(file), partial(_show_copying, app))
        app.clear_transient()
        app.emit(_manifest_fields(file, manifest))
        app.show(f"{'the backup' if file == STDIO else file} is intact: {_manifest_text(manifest)}")
        return
    target = _target(app, file)
    cluster = app.running_cluster()
    os.nice(POLITE)
    began = time.monotonic()
    app.transient("   writing a checkpoint …")

    progress = partial(_show_copying, app, "copying")
    manifest = save(cluster, target, node=node, force=force or app.yes, timeout=timeout, progress=progress)
    app.clear_transient()
    seconds = time.monotonic() - began
    app.emit({**_manifest_fields(file, manifest), "seconds": round(seconds, 3)})
    saved = f"{_manifest_text(manifest)}, from {manifest.node} in {seconds:.1f}s"
    if app.output_taken:
        app.show(f"backed up: {saved}")
        return
    app.show(f"{file}: {saved}")
    app.say(f"restore: {app.program} -c NEW_NAME restore {shlex.quote(file)}")


def _show_copying(app: App, work: str, done: int, size: int) -> None:
    app.transient(f"   {work} {size_text(done)} of {size_text(size)} …")


def _manifest_text(manifest: Manifest) -> str:
    when = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(manifest.created_ms / 1000))
    keys = plural(manifest.keys, "key")
    if manifest.files:
        keys += f" and {size_text(manifest.files_bytes)} of stream segments"
    return f'{keys} of cluster "{manifest.cluster}" at revision {manifest.revision:,}, {when}'


def _manifest_fields(file: str, manifest: Manifest) -> dict[str, Any]:
    import msgspec

    fields = msgspec.structs.asdict(manifest)
    return {
        "file": file if file in STDIO_NAMES else str(Path(file).absolute()),
        "backup_format": fields.pop("format"),
        **fields,
    }


@verb("restore")
@file_argument
@click.option("-n", "--nodes", type=int, metavar="N", help="Number of nodes (default: as in the original cluster).")
@click.option("-w", "--workers", type=int, metavar="N", help="Workers per node.")
@click.option("--engine", metavar="NAME", help="Consensus protocol; may differ from the original cluster's.")
@click.option(
    "--accept-quorum",
    type=int,
    metavar="N",
    help="Paxos only: number of nodes that must accept a write; 0: a majority.",
)
@click.option("--durability", metavar="MODE", help="When writes are synced to disk: fsync, interval:10ms, none.")
@click.option(
    "--balance",
    metavar="POLICY",
    help="How tasks are spread over workers: round_robin, random, least_loaded, power_of_two, module:function.",
)
@click.option("--transport", metavar="KIND", help="Socket type: ipc, tcp.")
@quota_option
@click.option(
    "--wait",
    "wait_s",
    type=DURATION,
    default=30.0,
    metavar="TIME",
    help="How long to wait for the cluster to be ready (default 30s).",
)
@pass_app
def restore(app: App, /, file: str, wait_s: float, **flags: Any) -> None:
    """Create a new cluster (-c NAME) from the backup in FILE (`-`: standard input), and wait until it is ready.

    Settings default to those of the original cluster. An existing cluster of that name is never changed (exit 6). A
    damaged file (exit 8) or a backup from a newer zcluster (exit 6) is refused, and nothing is created.

    Keys keep their revisions, ttls and leases. Client sessions and the watch history are dropped, and the store's
    revision jumps above any revision that the original cluster can have issued.

    Deployed modules are not started. The command prints the `deploy` commands that start them.
    """
    from zcluster.admin import redeploy, restore
    from zcluster.cli.clusters import StepReporter, show_ending
    from zcluster.cli.settings import warn_of_unused

    source = _source(file)
    given = {name: value for name, value in flags.items() if value is not None}
    began = time.monotonic()
    app.transient(f"   checking {file} …")

    made = False

    def seeded(manifest: Manifest) -> None:
        nonlocal made
        made = True
        app.step("state restored", _manifest_text(manifest))
        app.transient(f'   starting cluster "{app.name}" …')

    try:
        cluster, report, manifest = restore.restore(
            source, app.name, given, wait_s, StepReporter(app), seeded, partial(_show_copying, app)
        )
    except KeyboardInterrupt:
        app.clear_transient()
        if made:
            app.say(f"interrupted; the new cluster keeps running: {app.command} status, {app.command} down --purge")
        raise
    warn_of_unused(app, overridden=given)
    commands = redeploy.commands(cluster.directory, app.command)
    app.emit({**report, "restored": _manifest_fields(file, manifest), "deploy_commands": commands})
    show_ending(app, cluster, report, time.monotonic() - began)
    _show_inactive_deployments(app, cluster.directory)
    if manifest.deployments is None:
        app.say(
            "\nThis backup is of an earlier release, and does not record what was deployed. No job, schedule, service "
            f"or consumer runs until you deploy its module again: {app.command} deploy MODULE"
        )


def _show_inactive_deployments(app: App, directory: Path) -> None:
    from zcluster.admin import redeploy

    for line in redeploy.advice(directory, app.command):
        app.show(escape(line))


# -- recover ----------------------------------------------------------------------------------------------------------
@verb("recover")
@click.option(
    "--force-new",
    "node",
    metavar="NODE",
    help="Create the new cluster from this node's data.",
    shell_complete=complete_selector,
)
@click.option(
    "--wait",
    "wait_s",
    type=DURATION,
    default=30.0,
    metavar="TIME",
    help="How long to wait for the cluster to be ready (default 30s).",
)
@pass_app
def recover(app: App, node: str | None, wait_s: float) -> None:
    """Create a one-node cluster from one node's data, after a majority of the nodes is permanently lost.

    Without --force-new, the command only shows what each node's data contains. With it, the command explains which
    writes may be lost and asks for confirmation. The cluster must be stopped; it is kept under another name.

    Use it also when a Paxos cluster with a custom accept quorum has lost too many nodes to elect a proposer, or when a
    cluster with weak durability (interval, none) has lost a node whose vote it needs after a power failure.
    """
    from zcluster.admin import recover, redeploy
    from zcluster.cli.clusters import StepReporter, show_ending
    from zcluster.errors import InvalidInput

    cluster = app.cluster_with_files("recover it")
    if node is not None:
        cluster.spec.replica_id(node)
    app.transient("   reading the data of all nodes …")
    findings = recover.survey(cluster)
    app.clear_transient()
    if node is None:
        app.emit({"cluster": cluster.name, "nodes": [_finding_fields(finding) for finding in findings.values()]})
        app.show("\n".join(_finding_table(findings)))
        app.say(recover.advise(findings, cluster.spec))
        return
    lines = recover.explain(findings, node, cluster.spec.settings)
    for line in [*_finding_table(findings), "", *lines]:
        app.say(line)
    if not app.yes:
        if app.json or not sys.stdin.isatty():
            details = f": {' '.join(lines[1:])}" if app.json else "; nothing was changed."
            raise InvalidInput(f"this may lose acknowledged writes{details} To confirm, add --yes")
        click.confirm(f"Create a new cluster from {node} alone?", abort=True, err=True)
    began = time.monotonic()
    recovered, report, kept = recover.force_new(cluster, node, wait_s, StepReporter(app), partial(_show_copying, app))
    commands = redeploy.commands(recovered.directory, app.command)
    origin = {"recovered_from": _finding_fields(findings[node]), "kept": str(kept)}
    app.emit({**report, **origin, "deploy_commands": commands})
    show_ending(app, recovered, report, time.monotonic() - began)
    _show_inactive_deployments(app, recovered.directory)
    for name in report["lost_files"]:
        app.say(f"LOST: no node has an intact copy of {name}; reading its records fails until they are trimmed")
    app.say(f"\nThe old cluster is kept, stopped: {kept}")


def _finding_table(findings: Mapping[str, Finding]) -> list[str]:
    rows = []
    for finding in findings.values():
        written = finding.log_time_ms / 1000
        rows.append(
            [
                finding.node,
                finding.state,
                f"{finding.index:,}" if finding.usable else "-",
                time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(written)) if written else "-",
                finding.problem or "",
            ]
        )
    return plain_table(("NODE", "DATA", "UP TO", "LAST WRITE", ""), rows)


def _finding_fields(finding: Finding) -> dict[str, object]:
    import msgspec

    return msgspec.structs.asdict(finding)

"""The `ttl` command, which prints the time until a key expires."""

from zcluster.cli.main import LITERAL, verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.values import key_argument, not_found, timeout_option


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

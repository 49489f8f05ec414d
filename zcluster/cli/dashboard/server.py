"""The page's server: 127.0.0.1 only, and only for requests with the token.

    GET  /?token=T         the page
    GET  /state            what it shows: the cluster, its events, what clients feel
    GET  /tasks?after=N    what workers run and have run; see `sampler`
    GET  /log              the end of each node's log
    GET  /replay           the last events, and how things were after each
    GET  /jobs?id=I&function=F&state=S&queue=Q&argument=A&error=E&cursor=C, /job?queue=Q&id=I, /streams   see `records`
    GET  /backlogs         the trend of each queue and consumer group
    POST /act              {"verb", "selector"}; the only request that changes anything
    GET  /metrics          for Prometheus, with a secret of its own; see `metrics.serve`

Any web page may send requests to 127.0.0.1, and any name may be made to lead there. So besides the token, which other
pages and other users do not know, the Host must be this machine's own, and an Origin, where a browser names one, the
same. All but the page need the token in a header, which no form of another page can set.
"""

import json
import secrets
import threading
import time
from collections.abc import Callable, Mapping
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.resources import files
from typing import Any, Final
from urllib.parse import parse_qsl, urlsplit

from zcluster import events
from zcluster.admin.status.plain import Json
from zcluster.admin.status.records import NodeStatus
from zcluster.base.wire import polling
from zcluster.cli.dashboard import records
from zcluster.cli.dashboard.backlogs import BacklogSampler
from zcluster.cli.dashboard.pulse import Pulse
from zcluster.cli.dashboard.replay import replay
from zcluster.cli.dashboard.sampler import LogSampler, TaskSampler
from zcluster.cli.dashboard.view import ACTIONS, ClusterControls, Language, describe, tell
from zcluster.cli.dashboard.work import Work
from zcluster.errors import Error, InvalidInput
from zcluster.metrics import serve as metrics

TOKEN_HEADER: Final = "X-Zcluster-Token"
HOSTS: Final = frozenset({"127.0.0.1", "localhost"})
WRITE: Final = "write"
WORK: Final = "work"
"""The verbs by which the dashboard itself sends something, or no longer: writes, tasks."""
RETRY_ALL: Final = "retry_all"
WRITE_COMMAND: Final = "bench kv --callers 1 --rate 100"
WORK_COMMAND: Final = "submit zcluster.cli.dashboard.work:fetch 0.5"
FRESH_S: Final = 0.2
"""One status serves all pages for this long."""
LEFT_S: Final = 90.0
"""An open page polls within this time, even in a background tab."""
EVENTS: Final = 100
REPLAYED: Final = 300
BODY_BYTES_MAX: Final = 4096
IDLE_S: Final = 30.0
SCRIPTS: Final = (
    "base",
    "ring",
    "tasks",
    "log",
    "replay",
    "controls",
    "tabs",
    "apps",
    "backlogs",
    "job",
    "jobs",
    "streams",
    "actors",
    "main",
)
"""The page's scripts, in the order in which they need each other."""
_POLICY: Final = (
    "default-src 'none'; style-src 'nonce-{0}'; script-src 'nonce-{0}'; img-src data:; connect-src 'self'; "
    "frame-ancestors 'none'; base-uri 'none'; form-action 'none'"
)


def assemble_page() -> str:
    """Build the page as one document with its style and scripts, so that no part is served without the token.

    The caller must replace every `{nonce}`, which keeps scripts that did not come with the page from running.
    """
    parts = files("zcluster.cli.dashboard").joinpath("page")
    scripts = "\n".join(parts.joinpath(f"{name}.js").read_text(encoding="utf-8") for name in SCRIPTS)
    page = parts.joinpath("index.html").read_text(encoding="utf-8")
    page = page.replace("{style}", parts.joinpath("style.css").read_text(encoding="utf-8"))
    return page.replace("{script}", scripts)


class Dashboard(ThreadingHTTPServer):
    """Listens once it is made; `serve_forever` serves, `server_close` ends everything.

    Args:
        port: 0: a free one.
        read_only: refuse every action.
        faults: if false, refuse the actions on nodes and the sample load, and allow only those on jobs.

    Raises:
        InvalidInput: The port is taken, or not for us.
    """

    daemon_threads = True

    def __init__(
        self,
        cluster: ClusterControls,
        language: Language,
        port: int = 0,
        read_only: bool = False,
        *,
        faults: bool = True,
    ) -> None:
        self.read_only = read_only
        self.faults = faults
        self.cluster = cluster
        self.language = language
        self.token = secrets.token_urlsafe(24)
        self.pulse = Pulse(cluster.directory)
        self.work = Work(cluster.directory)
        self.tasks = TaskSampler(cluster.directory)
        self.logs = LogSampler(cluster.directory, cluster.answering)
        self.backlogs = BacklogSampler(cluster.directory)
        self.page = assemble_page()
        self._processor = ProcessorUse()
        self._lock = threading.Lock()
        self._sampled_at = float("-inf")
        self._asked = time.monotonic()
        self._seen: Json = {}
        self._engine = "raft"
        try:
            super().__init__(("127.0.0.1", port), Handler)
        except OSError as error:
            raise InvalidInput(
                f"port {port}: {error.strerror}; choose another port, or omit --port to get a free one"
            ) from None

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.server_port}/?token={self.token}"

    def server_close(self) -> None:
        super().server_close()
        self.work.stop()
        self.pulse.close()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore errors of a connection, such as a closed page. All other errors are sent in the responses."""

    def service_actions(self) -> None:
        """Called periodically while serving: stop the sample writes and tasks once no page is open."""
        if time.monotonic() - self._asked > LEFT_S and (self.pulse.writing or self.work.active):
            self.pulse.writing = False
            self.work.stop()

    def state(self) -> Json:
        """Return all that the page shows. If the cluster cannot be asked, `cluster` is None and `problems` says why."""
        self._asked = time.monotonic()
        with self._lock:
            if time.monotonic() - self._sampled_at > FRESH_S:
                self._seen = self._sample()
                self._sampled_at = time.monotonic()
            return self._seen | {
                "pulse": self.pulse.samples(),
                "writing": self.pulse.writing,
                "working": self.work.active,
                "read_only": self.read_only,
                "faults": self.faults and not self.read_only,
            }

    def _sample(self) -> Json:
        command = self.language.command
        try:
            status = self.cluster.describe()
            seen = describe(status, self.language, self._processor.measure(status.nodes, time.monotonic()))
            self._engine = seen["engine"]
        except Exception as error:
            seen = {"cluster": None, "problems": [self.explain(error)]}
        newest = self._events()[-EVENTS:]
        commands = {verb: f"{command} {action.arguments}" for verb, action in ACTIONS.items()}
        commands |= {WRITE: f"{command} {WRITE_COMMAND}", WORK: f"{command} {WORK_COMMAND}"}
        return seen | {"events": tell(newest, self._engine, self.language), "commands": commands}

    def _events(self) -> list[events.Event]:
        """Return the recent events in the order of their times. Processes may write them in another."""
        recent = events.recent(self.cluster.directory)
        return sorted(recent, key=lambda event: event["monotonic_ns"] if events.is_of_this_boot(event) else 0)

    def replay(self) -> Json:
        """Return the recent events, each with the cluster's state after it; see the module `replay`."""
        now = self.state()
        recent = self._events()[-REPLAYED:]
        return {"steps": replay(recent, now, self._engine, self.language)}

    def explain(self, error: Exception) -> str:
        """Return the message that the page shows for an error."""
        if isinstance(error, Error):
            return str(error)
        return f"unexpected {type(error).__name__}: {error}. This is a bug in zcluster"

    def act(self, verb: str, selector: str) -> Json:
        """Perform the action of a button on the page. The result may have a sentence for the user in `outcome`.

        Raises:
            InvalidInput: The verb is unknown, or the selector is invalid.
            Exception: Any error of the equivalent command.
        """
        answer: Json = {}
        if verb == WRITE:
            self.pulse.writing = not self.pulse.writing
        elif verb == WORK:
            (self.work.stop if self.work.active else self.work.start)()
        elif verb in ACTIONS:
            ACTIONS[verb].do(self.cluster, selector)
        elif verb in records.JOB_ACTIONS:
            records.change_job(self.cluster.directory, verb, selector)
        elif verb in records.QUEUE_ACTIONS:
            records.change_queue(self.cluster.directory, verb, selector)
        elif verb == RETRY_ALL:
            answer["outcome"] = records.retry_matching(self.cluster.directory, selector)
        else:
            verbs = ", ".join([*ACTIONS, *records.JOB_ACTIONS, *records.QUEUE_ACTIONS, RETRY_ALL, WRITE, WORK])
            raise InvalidInput(f"no action {verb!r}; there are {verbs}")
        self._sampled_at = float("-inf")
        return answer


class ProcessorUse:
    """How much of a core each node's replica takes, between two looks."""

    def __init__(self) -> None:
        self._before: dict[int, tuple[float, float]] = {}  # pid -> when, seconds

    def measure(self, nodes: list[NodeStatus], now: float) -> dict[str, float | None]:
        """Return each node's processor use in percent, by name. It is None until it is known."""
        found: dict[str, float | None] = {}
        seen = {}
        for node in nodes:
            if node.pid is None or node.usage is None:
                continue
            pid, used = node.pid, node.usage.cpu_seconds
            seen[pid] = (now, used)
            at, before = self._before.get(pid, (now, used))
            found[node.name] = round(100 * max(0.0, used - before) / (now - at), 1) if now > at else None
        self._before = seen
        return found


Query = Mapping[str, str]
_NO_QUERY: Final[Query] = {"token": "", "after": "0", "queue": "", "id": "", "cursor": ""}
"""The parameters of a URL, with their defaults."""
ANSWERS: Final[Mapping[str, Callable[[Dashboard, Query], Json]]] = {
    "/state": lambda server, query: server.state(),
    "/tasks": lambda server, query: server.tasks.sample(int(query["after"])),
    "/log": lambda server, query: server.logs.sample(),
    "/replay": lambda server, query: server.replay(),
    "/jobs": lambda server, query: records.list_jobs(
        server.cluster.directory, records.Search.of(query), query["cursor"]
    ),
    "/job": lambda server, query: records.show_job(server.cluster.directory, query["queue"], query["id"]),
    "/backlogs": lambda server, query: server.backlogs.sample(),
    "/streams": lambda server, query: records.list_streams(server.cluster.directory),
}
"""Return the JSON for one of the paths that the page asks for."""


class Handler(BaseHTTPRequestHandler):
    server: Dashboard
    protocol_version = "HTTP/1.1"
    timeout = IDLE_S

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        if url.path == "/metrics":
            if self._admit_host():
                accept, authorization = self.headers.get("Accept", ""), self.headers.get("Authorization", "")
                self._answer(*metrics.answer(self.server.cluster, authorization, accept))
            return
        query = {**_NO_QUERY, **dict(parse_qsl(url.query))}
        in_address = query["token"] if url.path == "/" else ""
        if not self._admit(in_address):
            return
        if url.path == "/":
            self._answer_page()
        elif url.path in ANSWERS:
            self._answer_question(url.path, query)
        else:
            self._refuse(HTTPStatus.NOT_FOUND, "not found; the page is at /")

    def do_POST(self) -> None:
        if not self._admit():
            return
        if self.server.read_only:
            self.close_connection = True  # the body is not read
            self._answer_json(HTTPStatus.FORBIDDEN, {"error": "this dashboard was started with --read-only"})
            return
        if urlsplit(self.path).path != "/act":
            self._refuse(HTTPStatus.NOT_FOUND, "no action at this path")
            return
        asked = self._read_body()
        if asked is None:
            self._refuse(HTTPStatus.BAD_REQUEST, 'send {"verb": ..., "selector": ...}')
            return
        verb, selector = asked
        if not self.server.faults and verb in (*ACTIONS, WRITE, WORK):
            self._answer_json(HTTPStatus.FORBIDDEN, {"error": "this dashboard was started with --no-faults"})
            return
        try:
            answer = self.server.act(verb, selector)
        except Exception as error:
            self._answer_json(HTTPStatus.CONFLICT, {"error": self.server.explain(error)})
        else:
            self._answer_json(HTTPStatus.OK, answer)

    def _answer_page(self) -> None:
        nonce = secrets.token_urlsafe(16)
        page = self.server.page.replace("{nonce}", nonce).encode()
        self._answer(HTTPStatus.OK, page, "text/html; charset=utf-8", _POLICY.format(nonce))

    @polling()
    def _answer_question(self, path: str, query: Query) -> None:
        after = query["after"]
        if not (after.isascii() and after.isdigit() and len(after) < 20):
            self._refuse(HTTPStatus.BAD_REQUEST, "after must be the number that the previous response gave as next")
            return
        try:
            found = ANSWERS[path](self.server, query)
        except (Error, OSError) as error:  # the cluster has gone, say
            found = {"problem": self.server.explain(error)}
        self._answer_json(HTTPStatus.OK, found)

    def _admit_host(self) -> bool:
        """Whether this request is for this machine, and from no page of another one; if not, it has been refused."""
        host = self.headers.get("Host", "")
        origin = self.headers.get("Origin")
        if host.rpartition(":")[0] not in HOSTS or origin not in (None, f"http://{host}"):
            self._refuse(HTTPStatus.FORBIDDEN, "only requests to this machine's loopback address are served")
            return False
        return True

    def _admit(self, in_address: str = "") -> bool:
        """Whether this request may be answered; if not, it has been refused."""
        if not self._admit_host():
            return False
        given = self.headers.get(TOKEN_HEADER) or in_address
        if not secrets.compare_digest(given.encode(errors="replace"), self.server.token.encode()):
            self._refuse(HTTPStatus.FORBIDDEN, "open the full address that `zcluster dashboard` printed")
            return False
        return True

    def _read_body(self) -> tuple[str, str] | None:
        """Return the verb and the selector in a request's body, or None if the body is invalid."""
        length = self.headers.get("Content-Length", "")
        if not (length.isascii() and length.isdigit() and int(length) <= BODY_BYTES_MAX):
            return None
        try:
            body = json.loads(self.rfile.read(int(length)))
        except ValueError, RecursionError:
            return None
        if not isinstance(body, dict):
            return None
        verb, selector = body.get("verb"), body.get("selector", "")
        return (verb, selector) if isinstance(verb, str) and isinstance(selector, str) else None

    def _refuse(self, status: HTTPStatus, text: str) -> None:
        self.close_connection = True  # an unread body may follow
        self._answer(status, f"{text}\n".encode(), "text/plain; charset=utf-8")

    def _answer_json(self, status: HTTPStatus, found: Json) -> None:
        self._answer(status, json.dumps(found, default=str).encode(), "application/json")

    def _answer(self, status: HTTPStatus, body: bytes, kind: str, policy: str = _POLICY.format("none")) -> None:
        self.send_response(status)
        headers = {
            "Content-Type": kind,
            "Content-Length": str(len(body)),
            "Cache-Control": "no-store",
            "Content-Security-Policy": policy,
            "Referrer-Policy": "no-referrer",  # the address holds the token
            "X-Content-Type-Options": "nosniff",
        }
        for name, value in headers.items():
            self.send_header(name, value)
        if self.close_connection:
            self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: Any) -> None:
        """Suppress the log of requests, which would clutter the user's terminal."""

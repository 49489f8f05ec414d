"""The commands of a job: parsing one, explaining why it cannot start, and running it as a filter.

One thread serves a script's three pipes with `poll`, so no order of reading and writing can deadlock.
"""

import os
import re
import select
import shlex
import shutil
import signal
import subprocess
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from zcluster.errors import InvalidInput, JobFailed
from zcluster.host import platform
from zcluster.mapreduce.input_files import CHUNK_BYTES
from zcluster.mapreduce.lines import LineTooLong, whole_lines

CHECK_MS: Final = 1000
"""How often a task whose script is silent checks that its run goes on."""
STDERR_BYTES_MAX: Final = 16 << 10
"""The end of a task's standard error that is kept."""

_QUOTED: Final = re.compile(r"""'[^']*'|"[^"]*\"""")
_SHELL_OPERATOR: Final = re.compile(r"\s(?:(?:\||\|\||&&|<|[12]?>>?)\s+[^-\s]|[12]?>>?[&/]|\|[a-z./]{2})")
"""An operator with its operand. The bar of `cut -d | -f1` is an argument."""
_JAVA_CLASS: Final = re.compile(r"(?:[a-z]\w*\.){2,}[A-Z][\w$]*")
_COUNTER: Final = re.compile(rb"counter:\s*([^,]*),([^,]*),([-+]?[0-9]{1,19})\s*")


class Command(NamedTuple):
    """The mapper, combiner or reducer: its `role`, its `text` as the user wrote it, and its words."""

    role: str
    text: str
    words: tuple[str, ...]

    def resolve(self, directory: Path, search_path: str, hint: str) -> Command:
        """Find the program as Hadoop does, first in the working directory, and check that it can be executed.

        Args:
            hint: advice for a program that is missing.

        Raises:
            InvalidInput: The program is missing or not executable, or its first line would keep it from starting.
        """
        name = self.words[0]
        local = directory / name
        installed = None if "/" in name else shutil.which(name, path=search_path)
        if local.is_file() and (os.access(local, os.X_OK) or not installed):
            program = str(local)
        elif installed:
            program = os.path.abspath(installed)
        elif _JAVA_CLASS.fullmatch(name):
            raise self._unusable(
                "it is a Java class, and of those only IdentityMapper and IdentityReducer are built in"
            )
        else:
            raise self._unusable(f"there is no program {name!r}{hint}")
        return self._replace(words=(*self._launcher(program, directory), *self.words[1:]))

    def _launcher(self, program: str, directory: Path) -> list[str]:
        """Return the words that start a program."""
        name = self.words[0]
        if not os.access(program, os.X_OK):
            raise self._unusable(f"{name} is not executable; run: chmod +x {shlex.quote(name)}")
        try:
            with open(program, "rb") as file:
                first_line = file.readline(256)
        except PermissionError:  # a binary can be executed without being read
            return [program]
        if first_line.startswith(b"\xef\xbb\xbf"):
            raise self._unusable(f"{name} begins with a byte-order mark; save it as UTF-8 without one")
        if first_line.startswith(b"#!") and b"\r" in first_line:
            raise self._unusable(f"{name} has Windows line ends (CRLF), which break its #! line; save it with LF")
        if interpreter := re.match(rb"#![ \t]*(\S+)", first_line):
            if not (directory / os.fsdecode(interpreter[1])).exists():
                raise self._unusable(f"the #! line of {name} names {os.fsdecode(interpreter[1])}, which does not exist")
        elif b"\0" not in first_line:
            if os.path.splitext(name)[1] in (".py", ".pl", ".rb", ".R", ".js", ".php", ".awk"):
                raise self._unusable(f"{name} does not begin with a #! line; add one, or name its interpreter first")
            return ["/bin/sh", program]  # as a shell and Java do
        return [program]

    def _unusable(self, reason: str) -> InvalidInput:
        return InvalidInput(f"cannot run the {self.role}: {reason}")


def parse_command(role: str, text: str) -> Command:
    """Split a command at spaces outside quotes. As in Hadoop, nothing else is special.

    Raises:
        InvalidInput: The command is empty, has an unclosed quote, or uses shell syntax.
    """
    lexer = shlex.shlex(text, posix=True)
    lexer.whitespace_split, lexer.escape, lexer.commenters = True, "", ""
    try:
        words = tuple(lexer)
    except ValueError:
        raise InvalidInput(f"a quote is not closed in the {role}: {text}") from None
    if not words:
        raise InvalidInput(f"the {role} is empty")
    if _SHELL_OPERATOR.search(_QUOTED.sub("quoted", text)) or re.match(r"\w+=", words[0]):
        raise InvalidInput(
            f"the {role} uses shell syntax, but as in Hadoop no shell runs it. Quote the characters if they are "
            f"arguments; otherwise use this as the {role}: bash -o pipefail -c {shlex.quote(text)}"
        )
    return Command(role, text, words)


class Messages:
    """The standard error of one task's scripts.

    Attributes:
        counters: by group and name.
        status: the last one reported.
        stopped_early: the roles of the scripts that succeeded without reading all their input.
    """

    def __init__(self, prefix: bytes) -> None:
        self.counters: Counter[tuple[str, str]] = Counter()
        self.status = ""
        self.stopped_early: set[str] = set()
        self._prefix = prefix
        self._tail = b""
        self._omitted_bytes = 0

    @property
    def text(self) -> str:
        """The end of all that was not a report."""
        omitted = f"({self._omitted_bytes:,} earlier bytes are left out)\n" if self._omitted_bytes else ""
        return omitted + _decode(self._tail).rstrip()

    def add(self, lines: Iterable[bytes]) -> None:
        """Take lines of standard error: apply the counter and status reports, and keep the end of the other lines."""
        others = [self._tail]
        for line in lines:
            report = line[len(self._prefix) :] if line.startswith(self._prefix) else b""
            if counter := _COUNTER.fullmatch(report):
                self.counters[_decode(counter[1]), _decode(counter[2])] += int(counter[3])
            elif report.startswith(b"status:"):
                self.status = _decode(report.removeprefix(b"status:")).strip()
            elif report:
                others.append(b"ignored, because it is neither counter:GROUP,NAME,AMOUNT nor status:TEXT: %b\n" % line)
            else:
                others.append(line + b"\n")
        text = b"".join(others)
        self._omitted_bytes += max(0, len(text) - STDERR_BYTES_MAX)
        self._tail = text[-STDERR_BYTES_MAX:]


class Launcher(NamedTuple):
    """Runs the scripts of one task.

    Attributes:
        subject: names the task's input in errors.
        check: raises if the task should stop.
    """

    directory: Path
    environment: Mapping[str, str]
    messages: Messages
    exit_is_failure: bool
    subject: str
    check: Callable[[], None]

    @contextmanager
    def run(self, command: Command, blocks: Iterable[bytes]) -> Iterator[Iterator[bytes]]:
        """Start a script with this input, and provide its output in whole lines. It does not outlive the `with` block.

        Raises:
            JobFailed: Raised at the end of the output if the script has failed, or for a line that is too long.
        """
        with ExitStack() as cleanup:
            # Holding the read end too lets us see what the script has left unread, and spares us broken pipes.
            read_end, write_end = os.pipe()
            unread = cleanup.enter_context(open(read_end, "rb", buffering=0))
            stdin = cleanup.enter_context(open(write_end, "wb", buffering=0))
            pipe = subprocess.PIPE
            try:
                process = subprocess.Popen(
                    command.words, stdin=unread, stdout=pipe, stderr=pipe, cwd=self.directory, env=self.environment
                )
            except OSError as error:
                raise JobFailed(f"cannot start the {command.role} ({command.text}): {error}") from None
            cleanup.enter_context(process)
            cleanup.callback(_kill_tree, process)
            exited = platform.open_process(process.pid)
            cleanup.callback(os.close, exited)

            def output() -> Iterator[bytes]:
                yield from self._exchange(process, exited, write_end, stdin.close, iter(blocks))
                self._judge(command, process.wait())
                stdin.close()
                if unread.read(1):
                    self.messages.stopped_early.add(command.role)

            try:
                yield whole_lines(output())
            except LineTooLong as error:
                script = f"the {command.role} ({command.text})"
                raise JobFailed(f"on {self.subject}, {script} wrote a line {error}; end each record with LF") from None

    def _exchange(
        self,
        process: subprocess.Popen[bytes],
        exited: int,
        stdin: int,
        close_stdin: Callable[[], None],
        blocks: Iterator[bytes],
    ) -> Iterator[bytes]:
        """Feed the script and yield its output, until it has failed, or has exited and its output has ended."""
        assert process.stdout is not None and process.stderr is not None
        stdout, stderr = process.stdout.fileno(), process.stderr.fileno()
        for descriptor in (stdin, stdout):
            platform.grow_pipe(descriptor, CHUNK_BYTES)
        os.set_blocking(stdin, False)
        poller = select.poll()
        poller.register(stdin, select.POLLOUT)
        for descriptor in (stdout, stderr, exited):
            poller.register(descriptor, select.POLLIN)
        awaited = {stdout, exited}
        unwritten = memoryview(b"")
        partial_message = b""
        while awaited:
            self.check()
            for descriptor, _ in poller.poll(CHECK_MS):
                if descriptor == stdin:
                    unwritten = unwritten or memoryview(next(filter(None, blocks), b""))
                    if unwritten:
                        unwritten = unwritten[os.write(stdin, unwritten) :]
                    else:
                        poller.unregister(stdin)
                        close_stdin()
                elif descriptor == exited or not (chunk := os.read(descriptor, CHUNK_BYTES)):
                    poller.unregister(descriptor)
                    awaited.discard(descriptor)
                    if descriptor == exited and self._is_failure(process.wait()):
                        awaited.clear()  # a child that it has left behind may never close the output
                elif descriptor == stdout:
                    yield chunk
                else:
                    partial_message = self._add_messages(partial_message + chunk)
        os.set_blocking(stderr, False)  # a process in the background may keep it open
        with suppress(BlockingIOError):
            partial_message += os.read(stderr, platform.pipe_bytes_max(stderr))
        self.messages.add(partial_message.splitlines())

    def _add_messages(self, data: bytes) -> bytes:
        """Hand on the whole lines, and return the rest, unless that is too long for a report."""
        cut = data.rfind(b"\n") + 1
        if len(data) - cut > STDERR_BYTES_MAX:
            cut = len(data)
        self.messages.add(data[:cut].splitlines())
        return data[cut:]

    def _is_failure(self, code: int) -> bool:
        return code < 0 or (code > 0 and self.exit_is_failure)

    def _judge(self, command: Command, code: int) -> None:
        """Raise JobFailed, with the script's standard error, if its exit code counts as a failure."""
        if not self._is_failure(code):
            return
        ending = f"exited with code {code}" if code > 0 else f"was killed by signal {-code} ({signal.strsignal(-code)})"
        stderr = f"Its standard error:\n{self.messages.text}" if self.messages.text else "It wrote no error message."
        if code == 1 and not self.messages.text:
            stderr += (
                " If that code is normal, as for grep without a match, add: -D stream.non.zero.exit.is.failure=false"
            )
        raise JobFailed(f"the {command.role} ({command.text}) {ending} on {self.subject}. {stderr}")


def _kill_tree(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        descendants = psutil.Process(process.pid).children(recursive=True)
        process.kill()
        for descendant in descendants:
            with suppress(psutil.Error):
                descendant.kill()


def _decode(data: bytes) -> str:
    return data.decode(errors="backslashreplace")

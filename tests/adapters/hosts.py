"""Hosts on one machine: each has its own network, process ids and name, and a cable to a switch.

    the test -> `run_isolated` -> a program in new namespaces, with the switch -> `Host`, `Host`, ...

The program's network has no link to the machine's. Process 1 of its namespace ends with it, or with the test,
which holds that process's standard input. The kernel then removes all hosts, links and servers.
"""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import psutil

from zcluster.config import SOCKETS_VARIABLE

PATH = ":".join([str(Path(sys.executable).parent), *(f"{place}:{place}/../sbin" for place in os.get_exec_path())])
UNSHARE = ["unshare", "--net", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"]
AS_ROOT = [] if os.geteuid() == 0 else ["--map-root-user"]
OWN_MEMORY = f"mount -t tmpfs tmpfs /dev/shm || exit; export {SOCKETS_VARIABLE}=/dev/shm"
"""Sockets and shared files then vanish with their host."""
INIT = f'{OWN_MEMORY}; "$@" & cat <&0 >/dev/null & wait -n'
"""Reaps orphans, and exits with its command or at the end of its input."""
COMMAND_S = 180


def missing_namespaces() -> str | None:
    """Return why this machine cannot have such hosts, or None if it can."""
    for program in ("ip", "unshare", "nsenter"):
        if shutil.which(program, path=PATH) is None:
            return f"{program} is not installed"
    trial = subprocess.run([*UNSHARE, *AS_ROOT, "true"], capture_output=True, text=True, check=False)
    return f"this user cannot make namespaces: {trial.stderr}" if trial.returncode else None


def run_isolated(module: str, directory: Path, timeout_s: float) -> int:
    """Run a module in `directory` and in new namespaces, and return its exit code."""
    command = [*UNSHARE, *AS_ROOT, "bash", "-c", INIT, "init", sys.executable, "-u", "-m", module]
    variables = {"PATH": PATH, "PYTHONPATH": str(Path(__file__).parents[2]), "ZCLUSTER_HOME": str(directory / "home")}
    inherited = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    with subprocess.Popen(command, stdin=subprocess.PIPE, cwd=directory, env=inherited | variables) as process:
        return process.wait(timeout_s)


def ip(arguments: str) -> None:
    subprocess.run(["ip", *arguments.split()], check=True)


def make_switch(address: str) -> None:
    """Create the switch, at which this program has `address`."""
    has_addresses = any(each.family == socket.AF_INET for link in psutil.net_if_addrs().values() for each in link)
    assert not has_addresses, "this program must be started by run_isolated"
    ip("link set lo up")
    ip("link add name switch address 02:00:00:00:00:ff type bridge")
    ip(f"address add {address}/24 dev switch")
    ip("link set switch up")


def name_address(name: str, address: str) -> None:
    """Give an address a name, for this program and for the hosts that boot later. Call `make_switch` first."""
    assert "switch" in psutil.net_if_addrs(), "this program must be started by run_isolated"
    names = Path("names").absolute()
    names.write_text(f"127.0.0.1 localhost\n{address} {name}\n")
    subprocess.run(["mount", "--bind", names, "/etc/hosts"], check=True)  # only in this program's mount namespace


class Host:
    """A host with its own directory, which it keeps when it is killed."""

    def __init__(self, name: str, address: str) -> None:
        self.name = name
        self.address = address
        self.directory = Path(name).absolute()
        self.directory.mkdir()
        self._cable = f"to-{name}"

    def boot(self) -> None:
        command = [*UNSHARE, "bash", "-c", f"{OWN_MEMORY}; echo; sleep infinity & wait"]
        self._process = subprocess.Popen(command, stdout=subprocess.PIPE)
        with self._process.stdout as ready:
            ready.readline()
        (self._init,) = psutil.Process(self._process.pid).children()
        hardware = "02:00:" + socket.inet_aton(self.address).hex(":")
        ip(f"link add name {self._cable} type veth peer name eth0 address {hardware} netns {self._init.pid}")
        self.run(f"hostname {self.name}; ip link set lo up; ip address add $HOST/24 dev eth0; ip link set eth0 up")
        self.reconnect()

    def run(self, script: str) -> str:
        """Run commands, which all must succeed, and return their output."""
        enter = ["nsenter", f"--target={self._init.pid}", "--net", "--uts", "--pid", "--mount"]
        command = [*enter, "env", f"--chdir={self.directory}", "bash", "-ec", script]
        variables = os.environ | {"HOST": self.address, "ZCLUSTER_HOME": str(self.directory / "home")}
        done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=COMMAND_S, check=False)
        assert done.returncode == 0, f"on {self.name}: {script}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def kill(self) -> None:
        """End all its processes. As after a power cut, its peers get no word of their connections' end."""
        ip(f"link delete {self._cable}")
        self._process.kill()
        self._process.wait()
        self._init.wait()

    def pause(self) -> None:
        """Freeze all its processes. Its kernel still keeps their connections open."""
        self._paused: set[psutil.Process] = set()
        while running := set(self._init.children(recursive=True)) - self._paused:
            self._paused |= running
            for process in running:
                with suppress(psutil.NoSuchProcess):
                    process.suspend()

    def resume(self) -> None:
        for process in self._paused:
            with suppress(psutil.NoSuchProcess):
                process.resume()

    def cut_off(self) -> None:
        """Drop its packets in both directions, while its own link stays up."""
        ip(f"link set {self._cable} nomaster")

    def reconnect(self) -> None:
        ip(f"link set {self._cable} master switch up")

"""A minimal container runtime: each sandbox has its own network, process tree and read-only root file system."""

import itertools
import os
import subprocess
import time
from contextlib import suppress
from pathlib import Path

from support import GATEWAY, TIMEOUT_SECONDS, Json, run

# Builds the root $1 from pairs of source and mount point, and then holds the namespaces until its input closes.
BOOT = """
root=$1; shift
mount -t tmpfs none "$root"
cd "$root"
mkdir -p usr dev proc etc run var tmp data
ln -s /run var/run
ln -s usr/bin usr/lib usr/lib64 .
for dir in usr dev proc; do mount --rbind "/$dir" "$dir"; done
cp /etc/ld.so.cache etc
echo 127.0.0.1 localhost >etc/hosts
echo "nameserver $NAMESERVER" >etc/resolv.conf
while [ $# -gt 0 ]; do
    target=.${2/#\\/var\\/run/\\/run}
    mkdir -p "$target"
    mount --bind "$1" "$target"
    shift 2
done
mount -o remount,ro,bind "$root"
ip link set lo up
echo ready
exec cat
"""


def create_network() -> None:
    # Without a fixed address, the bridge would change its MAC address as pods come and go.
    run("ip", "link", "add", "lan", "address", "02:00:00:00:00:01", "type", "bridge")
    run("sh", "-ec", f"ip link set lo up; ip addr add {GATEWAY}/24 dev lan; ip link set lan up")


class Sandbox:
    numbers = itertools.count(10)

    def __init__(self, root: Path, mounts: dict[str, Path], security: Json, env: dict[str, str], log: Path) -> None:
        number = next(Sandbox.numbers)
        self.ip = f"10.0.0.{number}"
        self.root = root
        self.log = log
        user = [f"--reuid={security['runAsUser']}", f"--regid={security['fsGroup']}", "--clear-groups"]
        variables = [f"{name}={value}" for name, value in env.items()]
        self.chroot = ["chroot", str(root), "/usr/bin/setpriv", *user, "/usr/bin/env", "-iC/data", *variables]
        log.touch()
        log.chmod(0o666)

        pairs = [str(path) for target, source in mounts.items() for path in (source, target)]
        boot = ["unshare", "--net", "--mount", "env", f"NAMESERVER={GATEWAY}", "bash", "-ec", BOOT, "boot", str(root)]
        self.holder = subprocess.Popen([*boot, *pairs], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self.holder.stdout and self.holder.stdout.readline() == b"ready\n"
        self.enter = ["nsenter", f"--target={self.holder.pid}", "--net", "--mount"]

        run("ip", "link", "add", f"pod{number}", "type", "veth", "peer", "eth0", "netns", self.holder.pid)
        run("ip", "link", "set", f"pod{number}", "master", "lan", "up")
        run(*self.enter, "sh", "-ec", f"ip addr add {self.ip}/24 dev eth0; ip link set eth0 up")

    def _spawn(self, command: list[str]) -> subprocess.Popen[bytes]:
        with open(self.log, "ab") as log:
            return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, process_group=0)

    def start(self, command: list[str]) -> None:
        """Starts the container, with `command` as its PID 1."""
        isolate = ["unshare", "--pid", "--fork", f"--mount-proc={self.root}/proc"]
        self.process = self._spawn([*self.enter, *isolate, *self.chroot, *command])

    def is_running(self) -> bool:
        return self.process.poll() is None

    def _init_pid(self) -> int | None:
        """Returns the container's PID 1 as seen from outside, or None if it has exited."""
        while self.is_running():
            for status in Path("/proc").glob("[0-9]*/status"):
                with suppress(OSError):
                    if f"\nPPid:\t{self.process.pid}\n" in status.read_text():
                        return int(status.parent.name)
            time.sleep(0.1)
        return None

    def signal(self, number: int) -> None:
        if pid := self._init_pid():
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def start_hook(self, command: list[str]) -> subprocess.Popen[bytes] | None:
        """Starts a process that dies with the container, unless that has already exited."""
        if pid := self._init_pid():
            return self._spawn(["nsenter", f"--target={pid}", "--net", "--mount", "--pid", *self.chroot, *command])
        return None

    def execute(self, *command: str) -> str:
        return run(*self.enter, *self.chroot, *command)

    def destroy(self) -> None:
        self.holder.communicate(timeout=TIMEOUT_SECONDS)

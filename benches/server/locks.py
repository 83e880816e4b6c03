"""Estimates the serial fraction of a write: the share of its CPU time that is spent under a global lock.

A fraction of 10% caps throughput at ten cores' worth. It comes from `perf` stack samples, so other load matters little.
"""

import re
import shutil
import subprocess
import tempfile

from figures import Rows
from systems import Server, System, running

# The functions that hold such a lock, and the number of locks among which their time is divided.
LOCKED = {
    r"::lead_group": 1,
    r"MemoryStore.*::(apply|change)\b": 64,
}
COMMANDS = ["SET k:# v", "INCR n:#", "HSET h:# f #", "LPUSH l:# v", "ZADD z:# # m", "MSET" + " k:# v" * 10]


def sample(server: Server, command: str, count: int) -> list[str]:
    """Samples the server's stacks under load."""
    load = f"redis-benchmark -h 127.0.0.1 -p {server.port} -P 16 -n {count} -r 100000 {command}"
    load = load.replace("#", "__rand_int__")
    with tempfile.TemporaryDirectory(prefix="aikv-bench-") as directory:
        record = f"perf record -N -e cpu-clock -F 1000 --call-graph dwarf,16384 -m 4M -p {server.process.pid} -o stacks"
        for line in (f"{record} -- {load}", "perf script -i stacks -F ip,sym --no-inline"):
            done = subprocess.run(line.split(), cwd=directory, capture_output=True, text=True, check=False)
            if done.returncode:
                raise OSError(f"perf failed: {done.stderr.strip()}")
        return done.stdout.strip().split("\n\n")


def serial(system: System, scale: float) -> Rows:
    """the fraction of a write that runs under a global lock (needs perf)"""
    if system.family != "aikv":
        return
    if not shutil.which("perf"):
        raise OSError("perf is not installed")
    with running(system) as server:
        for command in COMMANDS:
            stacks = sample(server, command, int(400_000 * scale) // command.count(":"))
            locked = sum(1 / locks for stack in stacks for name, locks in LOCKED.items() if re.search(name, stack))
            if not locked:
                raise OSError("no sample names a function in locks.py; use a binary with symbols or a larger --scale")
            yield f"{command.split()[0]}: serial fraction, %", 100 * locked / len(stacks)

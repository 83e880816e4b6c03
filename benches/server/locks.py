"""The serial share of a request: its time under a lock that all requests pass, divided by its processor time.

A share of 10% limits the rate to that of ten cores. `perf` samples the stacks of the server, so a busy machine changes little.
"""

import re
import shutil
import subprocess
import sys
import tempfile

from clients import Figure, Rows
from systems import Server, System, running

# The functions that hold such a lock, and the number of locks among which their time is divided.
LOCKED = {
    r"::lead_group": 1,
    r"MemoryStore.*::(apply|change)\b": 64,
}
COMMANDS = ["SET k:# v", "INCR n:#", "HSET h:# f #", "LPUSH l:# v", "ZADD z:# # m", "MSET" + " k:# v" * 10]


def sample(server: Server, command: str, count: int) -> list[str]:
    """Returns the stacks of the server during a load."""
    load = f"redis-benchmark -h 127.0.0.1 -p {server.port} -P 16 -n {count} -r 100000 {command}".replace("#", "__rand_int__")
    with tempfile.TemporaryDirectory(prefix="aikv-bench-") as directory:
        record = f"perf record -N -e cpu-clock -F 1000 --call-graph dwarf,16384 -m 4M -p {server.process.pid} -o stacks -- {load}"
        for line in (record, "perf script -i stacks -F ip,sym --no-inline"):
            done = subprocess.run(line.split(), cwd=directory, capture_output=True, text=True, check=False)
            if done.returncode:
                print(f"no serial share: {done.stderr.strip()}", file=sys.stderr)
                return []
        return done.stdout.strip().split("\n\n")


def serial(system: System, scale: float) -> Rows:
    """the share of a write under one lock; needs perf"""
    if system.family != "aikv":
        return
    if not shutil.which("perf"):
        print("no serial share: install perf", file=sys.stderr)
        return
    with running(system) as server:
        for command in COMMANDS:
            stacks = sample(server, command, int(400_000 * scale) // command.count(":"))
            locked = sum(1 / locks for stack in stacks for name, locks in LOCKED.items() if re.search(name, stack))
            if not locked:
                print(f"no serial share: no stack of {system.program} names a function of locks.py", file=sys.stderr)
                return
            yield f"{command.split()[0]}: serial share in %", Figure(100 * locked / len(stacks))

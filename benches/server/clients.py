"""Puts a load on a server, and measures what a request costs."""

import csv
import selectors
import socket
import subprocess
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from itertools import islice
from typing import NamedTuple

from systems import LAST_REPLY, LAST_REQUEST, Server


class Figure(NamedTuple):
    # Microseconds of processor time for a request, unless the row names another unit.
    cost: float
    rate: float = 0
    p99_ms: float = 0

    def best(self, other: "Figure") -> "Figure":
        return Figure(min(self.cost, other.cost), max(self.rate, other.rate), min(self.p99_ms, other.p99_ms))


def benchmark(server: Server, command: str, count: int, depth: int, keys: int = 1_000_000, clients: int = 50) -> Figure:
    """Runs redis-benchmark with pipelines of `depth` requests. Each `#` in `command` becomes a random number below `keys`."""
    before = server.settle()
    line = f"redis-benchmark -h 127.0.0.1 -p {server.port} -c {clients} -P {depth} -n {count} -r {keys} --csv {command}"
    done = subprocess.run(line.replace("#", "__rand_int__").split(), capture_output=True, text=True, check=False)
    if done.returncode:
        raise OSError(f"{server.system.name} refuses {command}: {done.stderr.strip()}")
    row = next(csv.DictReader(done.stdout.splitlines()))
    return Figure((server.settle() - before) / count * 1e6, float(row["rps"]), float(row["p99_latency_ms"]))


def pipelines(requests: Iterable[bytes], depth: int = 16) -> list[bytes]:
    left = iter(requests)
    return [joined + LAST_REQUEST for joined in iter(lambda: b"".join(islice(left, depth)), b"")]


def send(server: Server, prepared: Sequence[bytes], count: int, clients: int = 8) -> Figure:
    """Sends prepared pipelines with `count` requests in all. Each client awaits the replies to one before it sends the next."""
    before, began, left = server.settle(), time.monotonic(), iter(prepared)
    latencies: list[float] = []
    # When each client has sent its pipeline, and the last bytes that it has received.
    waiting: dict[socket.socket, tuple[float, bytes]] = {}

    def send_next(link: socket.socket) -> None:
        if pipeline := next(left, None):
            waiting[link] = (time.monotonic(), b"\r\n")
            link.sendall(pipeline)

    with ExitStack() as links, selectors.DefaultSelector() as selector:
        for _ in range(clients):
            link = links.enter_context(server.connect())
            selector.register(link, selectors.EVENT_READ, link)
            send_next(link)
        while waiting:
            for link in (key.data for key, _ in selector.select()):
                (sent, tail), part = waiting.pop(link), link.recv(1 << 18)
                seen = tail + part
                if not part or b"\r\n-" in seen:
                    raise OSError(f"{server.system.name} replies {seen[seen.find(b'-') :][:200]!r}")
                if seen.endswith(LAST_REPLY):
                    latencies.append(time.monotonic() - sent)
                    send_next(link)
                else:
                    waiting[link] = (sent, seen[-len(LAST_REPLY) :])
    rate, p99 = count / (time.monotonic() - began), sorted(latencies)[len(latencies) * 99 // 100]
    return Figure((server.settle() - before) / count * 1e6, rate, p99 * 1e3)

"""Puts a load on a server, and measures what a request costs."""

import csv
import os
import selectors
import socket
import subprocess
import time
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import ExitStack
from itertools import cycle, islice
from typing import NamedTuple

from systems import LAST_REPLY, LAST_REQUEST, Server


class Figure(NamedTuple):
    # Microseconds of processor time for a request, unless the row names another unit.
    cost: float
    rate: float = 0
    p99_ms: float = 0


Rows = Generator[tuple[str, Figure], None, None]


def benchmark(server: Server, command: str, count: int, depth: int, keys: int = 1_000_000, clients: int = 50) -> Figure:
    """Runs redis-benchmark with pipelines of `depth` requests. Each `#` in `command` becomes a random number below `keys`."""
    before = server.settle()
    # With threads, redis-benchmark measures its time in steps of 250 ms.
    threads = len(os.sched_getaffinity(0)) // (2 if os.sched_getaffinity(0) & set(server.system.cores) else 1)
    options = f"--csv --threads {threads}" if threads > 1 else "--csv"
    line = f"redis-benchmark -h 127.0.0.1 -p {server.port} -c {clients} -P {depth} -n {count} -r {keys} {options} {command}"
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
    before = server.settle()
    return exchange({server: iter(prepared)}, count, clients)._replace(cost=(server.settle() - before) / count * 1e6)


def exchange(left: dict[Server, Iterator[bytes]], count: int, clients: int) -> Figure:
    """As `send`, with the pipelines for each of some servers. The figure has no cost."""
    began = time.monotonic()
    latencies: list[float] = []
    # When each client has sent its pipeline, and the last bytes that it has received.
    waiting: dict[socket.socket, tuple[float, bytes]] = {}

    def send_next(server: Server, link: socket.socket) -> None:
        if pipeline := next(left[server], None):
            waiting[link] = (time.monotonic(), b"\r\n")
            link.sendall(pipeline)

    with ExitStack() as links, selectors.DefaultSelector() as selector:
        for server in islice(cycle(left), clients):
            link = links.enter_context(server.connect())
            selector.register(link, selectors.EVENT_READ, (server, link))
            send_next(server, link)
        while waiting:
            for server, link in (key.data for key, _ in selector.select()):
                (sent, tail), part = waiting.pop(link), link.recv(1 << 18)
                seen = tail + part
                if not part or b"\r\n-" in seen:
                    raise OSError(f"{server.system.name} replies {seen[seen.find(b'-') :][:200]!r}")
                if seen.endswith(LAST_REPLY):
                    latencies.append(time.monotonic() - sent)
                    send_next(server, link)
                else:
                    waiting[link] = (sent, seen[-len(LAST_REPLY) :])
    rate, p99 = count / (time.monotonic() - began), sorted(latencies)[len(latencies) * 99 // 100]
    return Figure(0, rate, p99 * 1e3)

"""Closed-loop load generators, which measure throughput, p99 latency and CPU time per request."""

import csv
import os
import selectors
import socket
import subprocess
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack
from itertools import cycle, islice

from figures import Figure, percentile
from systems import LAST_REPLY, LAST_REQUEST, REPLY_TIMEOUT_SECONDS, Server


def benchmark(server: Server, command: str, count: int, depth: int, keys: int = 1_000_000, clients: int = 50) -> Figure:
    """Runs redis-benchmark with pipeline depth `depth`. Each `#` in `command` becomes a random number below `keys`."""
    before = server.settle()
    # With threads, redis-benchmark measures its time in steps of 250 ms.
    threads = len(os.sched_getaffinity(0)) // (2 if os.sched_getaffinity(0) & set(server.system.cores) else 1)
    options = f"--csv --threads {threads}" if threads > 1 else "--csv"
    line = f"redis-benchmark -h 127.0.0.1 -p {server.port} -c {clients} -P {depth} -n {count} -r {keys} {options}"
    words = line.split() + command.replace("#", "__rand_int__").split()
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    if done.returncode:
        raise OSError(f"{server.system.name} rejected {command}: {done.stderr.strip()}")
    row = next(csv.DictReader(done.stdout.splitlines()))
    return Figure(float(row["rps"]), float(row["p99_latency_ms"]), (server.settle() - before) / count * 1e6)


def pipelines(requests: Iterable[bytes], depth: int = 16) -> list[bytes]:
    left = iter(requests)
    return [joined + LAST_REQUEST for joined in iter(lambda: b"".join(islice(left, depth)), b"")]


def send(server: Server, prepared: Sequence[bytes], count: int, clients: int = 8) -> Figure:
    """Sends prepared pipelines that hold `count` requests in total. Each client has one pipeline in flight."""
    before = server.settle()
    rate, p99_ms = exchange({server: iter(prepared)}, count, clients)
    return Figure(rate, p99_ms, (server.settle() - before) / count * 1e6)


def exchange(left: dict[Server, Iterator[bytes]], count: int, clients: int) -> tuple[float, float]:
    """Sends each server its pipelines, and returns the requests per second and the p99 in milliseconds.

    An error or nil reply fails the run, because it is cheaper than the work that should be measured.
    """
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
            ready = selector.select(REPLY_TIMEOUT_SECONDS)
            if not ready:
                raise OSError(f"no reply for {REPLY_TIMEOUT_SECONDS} seconds")
            for server, link in (key.data for key, _ in ready):
                (sent, tail), part = waiting.pop(link), link.recv(1 << 18)
                seen = tail + part
                if not part:
                    raise OSError("the server closed the connection")
                if (at := max(seen.find(b"\r\n-"), seen.find(b"\r\n$-1"))) >= 0:
                    raise OSError(f"unexpected reply {seen[at + 2 : at + 200]!r}")
                if seen.endswith(LAST_REPLY):
                    latencies.append(time.monotonic() - sent)
                    send_next(server, link)
                else:
                    waiting[link] = (sent, seen[-len(LAST_REPLY) :])
    return count / (time.monotonic() - began), percentile(latencies, 0.99) * 1e3

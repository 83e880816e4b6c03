"""Measures how fast the disk engines find keys by prefix, and what aikv's name index adds to creating a key."""

import random
import socket
import time
from collections.abc import Callable

from clients import pipelines, send
from figures import Figure, Rows, percentile
from systems import Server, System, Word, call, request, running
from workloads import text

KEYS_PER_PREFIX = 100
SEARCH_SECONDS = 2

CountMatches = Callable[[socket.socket, bytes], int]


def count_by_scan(link: socket.socket, pattern: bytes) -> int:
    cursor = b""
    found = 0
    while cursor != b"0":
        reply = call(link, "SCAN", cursor or 0, "MATCH", pattern, "COUNT", 5000)
        _, _, cursor, length, _ = reply.split(b"\r\n", 4)
        found += int(length[1:])
    return found


def count_by_keys(link: socket.socket, pattern: bytes) -> int:
    return int(call(link, "KEYS", pattern).partition(b"\r\n")[0][1:])


def search(server: Server, count: CountMatches, patterns: list[bytes], expected: int) -> Figure:
    """Searches for one pattern after another, until none is left or `SEARCH_SECONDS` have passed.

    A complete iteration counts as one request, because servers differ in how much work they do per call.
    """
    before = server.settle()
    deadline = time.monotonic() + SEARCH_SECONDS
    durations = []
    with server.connect() as link:
        for pattern in patterns:
            began = time.monotonic()
            found = count(link, pattern)
            durations.append(time.monotonic() - began)
            if found < expected:
                raise OSError(f"{pattern.decode()} matched {found} of {expected} keys")
            if time.monotonic() > deadline:
                break

    cpu_us = (server.cpu_seconds() - before) / len(durations) * 1e6
    return Figure(len(durations) / sum(durations), percentile(durations, 0.99) * 1e3, cpu_us)


def prefix(system: System, scale: float) -> Rows:
    """SCAN and KEYS for 100 of 300,000 keys, without and with the name index"""
    if not system.has_tables:
        return
    rng = random.Random(1)
    prefixes = [b"user:%06d:" % at for at in range(int(3000 * scale))]
    rng.shuffle(prefixes)
    patterns = [start + b"*" for start in prefixes]
    names = (b"%b%d" % (start, at) for at in range(KEYS_PER_PREFIX) for start in prefixes)
    writes = pipelines(request("SET", name, text(at, 100)) for at, name in enumerate(names))

    # Kvrocks always stores its keys in name order, so it has the same settings both times.
    indexed: dict[str, Word] = {"name-index": "yes"} if system.family == "aikv" else {}
    for label, settings in [("Default", None), ("Name index", indexed)]:
        with running(system, settings=settings) as server:
            if settings:
                server.await_info(b"aidb_name_index:ready")
            yield f"{label}: create a key", send(server, writes, len(prefixes) * KEYS_PER_PREFIX)
            yield f"{label}: SCAN MATCH", search(server, count_by_scan, patterns, KEYS_PER_PREFIX)
            yield f"{label}: KEYS", search(server, count_by_keys, patterns[::-1], KEYS_PER_PREFIX)

"""Measures GET and SET latency at a fixed request rate while the server does heavy work on unrelated keys.

The load is open-loop: requests are sent on schedule whether or not earlier ones have been answered, and latency counts
from the scheduled time. A stall therefore shows in every request that it delays, which avoids coordinated omission.
The client's own scheduling delays count too, so the results are upper bounds and need an idle machine.
"""

import gc
import os
import random
import select
import socket
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, suppress

from clients import exchange, pipelines, send
from figures import Latency, Rows, percentile
from systems import LAST_REPLY, LAST_REQUEST, REPLY_TIMEOUT_SECONDS, Server, System, request, running
from workloads import key, text

# On every tick, the next connection sends five SET and GET pairs, which makes 10,000 requests per second.
TICK_SECONDS = 0.001
PAIRS_PER_TICK = 5
# A heavy command blocks one of Kvrocks' eight workers. With few connections, that worker often serves none of them.
CONNECTIONS = 40

# Long enough to fill a 64 MiB memtable, so that every row includes a flush.
ROW_SECONDS = 15
# The fraction of a run that passes before the heavy work starts.
LEAD_IN = 0.1

COMPACTION_DONE = {"aikv": b"aidb_compact_in_progress:0", "kvrocks": b"is_compacting:no"}

VALUE_BYTES = 1000
VALUES = [text(number, VALUE_BYTES) for number in range(4096)]
SET = b"*3\r\n$3\r\nSET\r\n$14\r\n%%b\r\n$%d\r\n%%b\r\n" % VALUE_BYTES
GET = b"*2\r\n$3\r\nGET\r\n$14\r\n%b\r\n"
PAIR_REPLY_PREFIX = b"+OK\r\n$%d\r\n" % VALUE_BYTES
PAIR_REPLY_BYTES = len(PAIR_REPLY_PREFIX) + VALUE_BYTES + 2


class Connection:
    """Sends SET and GET pairs without ever blocking, and records the latency of each pair."""

    def __init__(self, link: socket.socket) -> None:
        link.setblocking(False)
        self.link = link
        self.unsent = bytearray()
        self.received = bytearray()
        self.due_times: deque[float] = deque()
        self.latencies: list[float] = []

    def enqueue(self, due: float, keys: int, rng: random.Random) -> None:
        for _ in range(PAIRS_PER_TICK):
            self.unsent += SET % (key(rng.randrange(keys)), rng.choice(VALUES)) + GET % key(rng.randrange(keys))
            self.due_times.append(due)

    def flush(self) -> None:
        if self.unsent:
            with suppress(BlockingIOError):
                del self.unsent[: self.link.send(self.unsent)]

    def on_data(self, data: bytes) -> None:
        now = time.monotonic()
        self.received += data
        while PAIR_REPLY_PREFIX.startswith(self.received[: len(PAIR_REPLY_PREFIX)]):
            if len(self.received) < PAIR_REPLY_BYTES:
                return
            del self.received[:PAIR_REPLY_BYTES]
            self.latencies.append(now - self.due_times.popleft())
        raise OSError(f"unexpected reply {bytes(self.received[:200])!r}")


class HeavyCommand:
    """A command whose reply is checked by its first line and then discarded, since parsing it would stall the load."""

    def __init__(self, command: str, first_line: str) -> None:
        self.command = command
        self.expected = f"{first_line}\r\n".encode()
        self.tail = b""

    def on_data(self, data: bytes) -> None:
        if not data.startswith(self.expected[: len(data)]):
            raise OSError(f"unexpected reply to {self.command}: {data[:200]!r}")
        self.expected = self.expected[len(data) :]
        self.tail = (self.tail + data)[-len(LAST_REPLY) :]

    def is_done(self) -> bool:
        return self.tail == LAST_REPLY


def fixed_rate(
    connect: Callable[[], socket.socket],
    keys: int,
    seconds: float,
    rng: random.Random,
    heavy: HeavyCommand | None = None,
) -> Latency:
    """Applies the load for `seconds`, or until `heavy` has finished if that takes longer."""
    ticks = round(seconds / TICK_SECONDS)
    tick = 0

    def is_sending() -> bool:
        return tick < ticks or (heavy is not None and not heavy.is_done())

    with ExitStack() as stack:
        connections = [Connection(stack.enter_context(connect())) for _ in range(CONNECTIONS)]
        handlers = {connection.link: connection.on_data for connection in connections}
        if heavy:
            heavy_link = stack.enter_context(connect())
            handlers[heavy_link] = heavy.on_data
        gc.disable()
        stack.callback(gc.enable)

        began = time.monotonic()
        while is_sending() or any(connection.due_times for connection in connections):
            now = time.monotonic()
            if now > began + seconds + REPLY_TIMEOUT_SECONDS:
                raise OSError(f"replies are still missing after {REPLY_TIMEOUT_SECONDS} seconds")

            while (due := began + tick * TICK_SECONDS) <= now and is_sending():
                if heavy and tick == int(ticks * LEAD_IN):
                    heavy_link.sendall(request(*heavy.command.split()) + LAST_REQUEST)
                connections[tick % CONNECTIONS].enqueue(due, keys, rng)
                tick += 1
            for connection in connections:
                connection.flush()

            # Unlike epoll, select does not round its timeout up to a millisecond.
            timeout = max(0, due - time.monotonic()) if is_sending() else TICK_SECONDS
            blocked = [connection.link for connection in connections if connection.unsent]
            for link in select.select(handlers, blocked, [], timeout)[0]:
                data = link.recv(1 << 16)
                if not data:
                    raise OSError("the server closed the connection")
                handlers[link](data)

    samples = [sample * 1e3 for connection in connections for sample in connection.latencies]
    return Latency(*(percentile(samples, fraction) for fraction in (0.5, 0.99, 0.999, 1)))


def fill_sorted_set(server: Server, members: int) -> None:
    batches = (range(first, min(first + 500, members)) for first in range(0, members, 500))
    adds = (request("ZADD", "large", *(word for at in batch for word in (at, f"member{at}"))) for batch in batches)
    send(server, pipelines(adds), members, clients=1)


def schedule_expiry(server: Server, count: int, lead_seconds: float) -> None:
    """Writes keys that all expire at the same instant, and returns `lead_seconds` before it."""
    placeholder = b"#" * 13
    prepared = pipelines((request("SET", f"e{at}", at, "PXAT", placeholder) for at in range(count)), 200)
    # The expiry time has to be chosen before the writes, so a slow server gets another attempt with more time.
    for keys_per_second in (60_000, 20_000, 5000):
        start = time.time() + count / keys_per_second
        expiry = b"%d" % ((start + lead_seconds) * 1000)
        exchange({server: (pipeline.replace(placeholder, expiry) for pipeline in prepared)}, count, clients=4)
        if (remaining := start - time.time()) > 0:
            time.sleep(remaining)
            return
    raise OSError("the server was too slow to store the keys before they expired")


def compact(server: Server) -> None:
    """Gives every row the same tree to start from, so that none inherits a compaction from the writes before it."""
    if server.system.has_tables:
        server.call("COMPACT")
        server.await_info(COMPACTION_DONE[server.system.family])
    server.settle()
    os.sync()


def latency(system: System, scale: float) -> Rows:
    """tail latency at 10,000 requests per second, alone and during heavy commands"""
    if system.is_durable and not system.has_tables:
        return
    keys = int(400_000 * scale)
    members = int(500_000 * scale)
    expiring = int(200_000 * scale)
    seconds = ROW_SECONDS * scale
    # The rows share a generator, so that none repeats the keys that an earlier one has cached.
    rng = random.Random(1)

    with running(system, tuning=None) as server:

        def measure(heavy: HeavyCommand | None) -> Latency:
            compact(server)
            return fixed_rate(server.connect, keys, seconds, rng, heavy)

        send(server, pipelines((SET % (key(at), VALUES[at % len(VALUES)]) for at in range(keys)), 200), keys)
        yield "No other work", measure(None)
        yield "KEYS", measure(HeavyCommand("KEYS *none*", "*0"))

        fill_sorted_set(server, members)
        yield "ZRANGE", measure(HeavyCommand("ZRANGE large 0 -1", f"*{members}"))
        # One member stays, so that the server cannot simply drop the key.
        yield "ZREMRANGEBYSCORE", measure(HeavyCommand("ZREMRANGEBYSCORE large 1 +inf", f":{members - 1}"))

        compact(server)
        schedule_expiry(server, expiring, seconds * LEAD_IN)
        yield "Mass expiry", fixed_rate(server.connect, keys, seconds, rng)

        if system.has_tables:
            yield "COMPACT", measure(HeavyCommand("COMPACT", "+OK"))

"""Measures the disk engines with three times more data than memory, using a cgroup that also limits the page cache."""

import json
import os
import random
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from clients import pipelines, send
from figures import Figure, Rows
from prefix import count_by_scan, search
from systems import Server, System, Tuning, Word, free_port, request, started

MEMORY_MIB = 160
DATA_PER_MEMORY = 3
CLIENTS = 16
DEPTH = 8
MGET_KEYS = 32
IDLE_SECONDS = 2
IDLE_CPU_SECONDS_MAX = 0.1


@contextmanager
def memory_cgroup(mib: int) -> Iterator[list[str]]:
    """Creates a cgroup under $BENCH_CGROUP, or else under our own, and yields a command that enters it."""
    own = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    if "memory" in own:
        parent = f"/sys/fs/cgroup/memory{own['memory']}"
        limit, swap = "memory.limit_in_bytes", "memory.swappiness"
    else:
        parent = f"/sys/fs/cgroup{own['']}"
        limit, swap = "memory.max", "memory.swap.max"
    group = Path(os.environ.get("BENCH_CGROUP", parent), f"aikv-bench-{os.getpid()}")

    with ExitStack() as stack:
        try:
            group.mkdir()
            stack.callback(group.rmdir)
            # "r+" does not create the file, so an ordinary directory cannot pass for a cgroup.
            with (group / limit).open("r+") as file:
                file.write(str(mib << 20))
            with suppress(FileNotFoundError), (group / swap).open("r+") as file:
                file.write("0")
        except OSError as error:
            remedy = "set BENCH_CGROUP to a writable cgroup that delegates the memory controller"
            raise OSError(f"cannot create a memory cgroup ({error}); {remedy}") from error
        yield ["sh", "-c", 'echo $$ >"$0/cgroup.procs" && exec "$@"', str(group)]


def session(rng: random.Random) -> list[Word]:
    pages = [f"/shop/{rng.randbytes(12).hex()}" for _ in range(10)]
    return [json.dumps({"user": rng.getrandbits(30), "token": rng.randbytes(32).hex(), "pages": pages}), "EX", 86_400]


def profile(rng: random.Random) -> list[Word]:
    words: list[Word] = ["visits", 0]
    for at in range(1, rng.randint(20, 200)):
        words += [f"field:{at}", rng.randbytes(14).hex()]
    return words


def timeline(rng: random.Random) -> list[Word]:
    words: list[Word] = []
    for at in range(int(20 * 50 ** rng.random())):
        words += [1_700_000_000_000 + at * 60_000, f"post:{rng.getrandbits(46):014}"]
    return words


def document(rng: random.Random) -> list[Word]:
    lines = [{"item": at, "title": rng.randbytes(44).hex(), "price": rng.randrange(10_000)} for at in range(16)]
    return ["$", json.dumps({"state": "open", "lines": lines})]


class Dataset:
    """Keys of one type. They share a pool of values, because Python is too slow to generate one for each."""

    def __init__(self, command: str, generate: Callable[[random.Random], list[Word]], total_bytes: float) -> None:
        rng = random.Random(1)
        values = [generate(rng) for _ in range(512)]
        self.prefix = generate.__name__.encode()
        self.templates = [request(command, self.key(0), *words).split(self.key(0)) for words in values]
        value_bytes = sum(len(str(word)) for words in values for word in words) / len(values)
        self.count = int(total_bytes / (len(self.key(0)) + value_bytes))

    def key(self, number: int) -> bytes:
        return b"%b:%012d" % (self.prefix, number)

    def write(self, number: int, rng: random.Random) -> bytes:
        return self.key(number).join(rng.choice(self.templates))

    def sample(self, count: int, rng: random.Random) -> list[int]:
        """Picks distinct keys, so that no request finds its key cached by an earlier one."""
        return rng.sample(range(self.count), min(count, self.count))


def run(server: Server, requests: list[bytes], rng: random.Random) -> Figure:
    rng.shuffle(requests)
    return send(server, pipelines(requests, DEPTH), len(requests), CLIENTS)


def mgets(keys: list[bytes]) -> list[bytes]:
    """Returns requests of `MGET_KEYS` keys each, and drops the keys that are left over."""
    ends = range(MGET_KEYS, len(keys) + 1, MGET_KEYS)
    return [request("MGET", *keys[end - MGET_KEYS : end]) for end in ends]


def idle_cpu_seconds(server: Server) -> float:
    """Waits for the compactions that an idle aikv starts a second apart, which would fall into the next row."""
    began = last = server.cpu_seconds()
    for _ in range(30):
        time.sleep(IDLE_SECONDS)
        before, last = last, server.settle()
        if last - before < IDLE_CPU_SECONDS_MAX:
            break
    return last - began


def measure(server: Server, scale: float) -> Rows:
    rng = random.Random(2)
    total_bytes = (MEMORY_MIB << 20) * DATA_PER_MEMORY * scale
    sessions = Dataset("SET", session, 0.45 * total_bytes)
    profiles = Dataset("HSET", profile, 0.2 * total_bytes)
    timelines = Dataset("ZADD", timeline, 0.05 * total_bytes)
    documents = Dataset("JSON.SET", document, 0.3 * total_bytes)
    datasets = (sessions, profiles, timelines, documents)
    yield "Initial load", run(server, [data.write(at, rng) for data in datasets for at in range(data.count)], rng)

    count = int(10_000 * scale)
    for data, command in [
        (sessions, "GET"),
        (profiles, "HGET field:7"),
        (profiles, "HGETALL"),
        (timelines, "ZREVRANGE 0 19"),
        (documents, "JSON.GET"),
        (profiles, "HINCRBY visits 1"),
    ]:
        name, *arguments = command.split()
        yield name, run(server, [request(name, data.key(at), *arguments) for at in data.sample(count, rng)], rng)

    # A lone client without a pipeline keeps the device busy only if the server overlaps the reads of one request.
    reads = mgets([sessions.key(at) for at in sessions.sample(count, rng)])
    yield f"MGET of {MGET_KEYS} keys, one client", send(server, pipelines(reads, 1), len(reads), clients=1)
    yield "SET", run(server, [sessions.write(at, rng) for at in sessions.sample(count, rng)], rng)

    yield "Large dataset: CPU seconds once writes stop", idle_cpu_seconds(server)

    yield "Full SCAN", search(server, count_by_scan, [b"*"], sum(data.count for data in datasets))
    yield "Full SCAN MATCH prefix", search(server, count_by_scan, [profiles.key(0)[:-2] + b"*"], 100)

    churn = [data.write(at, rng) for data in (sessions, documents) for at in data.sample(data.count // 6, rng)]
    churn += [request("DEL", profiles.key(at)) for at in profiles.sample(profiles.count // 6, rng)]
    before = server.written_bytes()
    yield "Overwrites and deletes", run(server, churn, rng)
    yield "Large dataset: bytes written per overwrite", (server.written_bytes() - before) / len(churn)
    yield "Large dataset: MB on disk", server.stored_bytes() / 1e6
    yield "Large dataset: peak resident MiB", server.peak_memory_bytes() / 2**20


def large(system: System, scale: float) -> Rows:
    """three times more data than memory (needs permission to create a cgroup)"""
    if not system.has_tables:
        return
    # A smaller scale shrinks only the data, because the servers need this much memory to run.
    mib = int(MEMORY_MIB * max(1, scale))
    # aikv sizes itself from the cgroup's limit, whereas Kvrocks has to be configured to fit.
    settings: dict[str, Word] = {}
    if system.family == "kvrocks":
        settings = system.settings(Tuning(cache_mib=mib * 3 // 10, memtable_mib=mib // 20))
        settings["rocksdb.max_write_buffer_number"] = 3

    with memory_cgroup(mib) as wrapper, started(system, free_port(), settings, wrapper) as server:
        server.await_ready()
        yield from measure(server, scale)

"""The groups of rows. Each is a generator that measures one system, so that the systems can take turns after each row."""

import base64
import json
import random
import resource
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack

from clients import Figure, Rows, benchmark, pipelines, send
from locks import serial
from nodes import cluster
from systems import Server, System, Tuning, Word, request, running

Workload = Callable[[System, float], Rows]

TEXT = base64.b64encode(random.Random(1).randbytes(3 << 20))


def text(number: int, size: int) -> bytes:
    start = number * 1_000_003 % (len(TEXT) - size)
    return TEXT[start : start + size]


def key(number: int) -> bytes:
    """Returns a key as redis-benchmark makes it of `k:#`."""
    return b"k:%012d" % number


def commands(system: System, count: int, depth: int) -> Rows:
    with running(system) as server:
        digest = server.load_script("return redis.call('incr', KEYS[1])")
        for name in ("SET", "GET"):
            yield f"{name}, {depth}", benchmark(server, f"-t {name}", count, depth, keys=count)
        # Pops must find elements, and Kvrocks takes long for those of a sorted set.
        for name, command, share in [
            ("INCR", "-t incr", 1),
            ("HSET", "-t hset", 1),
            ("LPUSH", "-t lpush", 1),
            ("LPOP", "-t lpop", 0.9),
            ("SADD", "-t sadd", 1),
            ("ZADD", "ZADD z # m:#", 1),
            ("ZPOPMIN", "ZPOPMIN z", min(0.7, 3200 / count) if system.family == "kvrocks" else 0.7),
            ("XADD", "XADD x * f v", 1),
            ("MSET", "-t mset", 0.25),
            ("EVALSHA", f"EVALSHA {digest} 1 n:#", 0.5),
        ]:
            yield f"{name}, {depth}", benchmark(server, command, int(count * share), depth)


def pipelined(system: System, scale: float) -> Rows:
    """twelve commands, 16 at a time"""
    return commands(system, int(400_000 * scale), 16)


def single(system: System, scale: float) -> Rows:
    """the same, one at a time"""
    return commands(system, int(60_000 * scale), 1)


def always(system: System, scale: float) -> Rows:
    """a sync before each reply"""
    if system.is_durable:
        with running(system, Tuning(sync="always")) as server:
            for depth, count in [(16, 200_000), (1, 30_000)]:
                # Kvrocks syncs for each request.
                count = 2400 if system.family == "kvrocks" else int(count * scale)
                yield f"SET always, {depth}", benchmark(server, "-t set", count, depth)


# For each type: the command that adds, the words in front of an element, and the request that reads all.
TYPES: dict[str, tuple[str, Callable[[int], Sequence[Word]], str]] = {
    "hash": ("HSET", lambda number: [f"field{number % 10}"], "HGETALL k:#"),
    "zset": ("ZADD", lambda number: [number * 104_729 % 1_000_000], "ZRANGE k:# 0 -1"),
    "list": ("RPUSH", lambda _: [], "LRANGE k:# 0 -1"),
    "set": ("SADD", lambda _: [], "SMEMBERS k:#"),
}


def collections(system: System, kind: str, count: int) -> Rows:
    (add, front, read), row = TYPES[kind], f"{kind} of 10"
    # Python makes a request more slowly than a server runs it, so keys share their elements.
    elements = ([word for at in range(first, first + 10) for word in (*front(at), text(at, 12))] for first in range(0, 40_960, 10))
    bodies = [request(add, key(0), *words).split(key(0)) for words in elements]
    with running(system, Tuning(memtable_mib=4)) as server:
        empty = server.memory_bytes()
        yield f"{row}: create", send(server, pipelines(key(at).join(bodies[at % len(bodies)]) for at in range(count)), count)
        held = server.memory_bytes() - empty
        yield f"{row}: {read.split()[0]}", benchmark(server, read, min(count, 100_000), 16, keys=count)
        if system.has_tables:
            # This fills the memtable, so that all keys are in tables.
            send(server, pipelines([request("SET", "filler", bytes(8000))] * 640), 640, clients=1)
        yield f"{row}: bytes a key", Figure((server.stored_bytes() if system.is_durable else held) / count)
        if kind == "hash":
            yield f"{row}: HSET", benchmark(server, "HSET k:# field5 #", min(count, 100_000), 16, keys=count)


def small(system: System, scale: float) -> Rows:
    """many collections of ten elements"""
    for kind in TYPES:
        yield from collections(system, kind, int((1_000_000 if kind == "hash" else 250_000) * scale))


def footprint(system: System, scale: float) -> Rows:
    """the memory of collections of numbers"""
    count = int(1_000_000 * scale)
    for add in ("RPUSH #", "XADD * sensor 17 value #", "HSET # #", "SADD #", "ZADD # #") if not system.is_durable else ():
        name, *words = add.split()
        for size in (100, count):
            requests = (request(name, at // size, *(at if word == "#" else word for word in words)) for at in range(count))
            with running(system) as server:
                empty = server.allocated_bytes()
                send(server, pipelines(requests, 100), count, clients=1)
                held = server.allocated_bytes() - empty
            yield f"{name}, {'100 a key' if size == 100 else 'one key'}: bytes an element", Figure(held / count)


DOCUMENT = "{id = 7, name = 'mail', price = 12.5, tags = {'a', 'b', 'c'}, options = {attempts = 3, urgent = true}}"
LIBRARIES = {
    "cjson": "cjson.decode(cjson.encode(value))",
    "cmsgpack": "cmsgpack.unpack(cmsgpack.pack(value))",
    "struct": "struct.unpack('>I4Hs', struct.pack('>I4Hs', at, 7, 'text'))",
    "bit": "bit.bxor(bit.lshift(at, 3), bit.band(at, 255))",
}


def heavy(system: System, scale: float) -> Rows:
    """bitmaps of 1 MB, ranges of 1,000 elements, and 1,000 calls of Lua's libraries"""
    count = max(2, int(100 * scale))
    with running(system) as server:
        adds = (request("XADD", "x", "*", "f", at) + request("ZADD", "z", at, at) for at in range(1000 * count + 1000))
        send(server, pipelines(adds, 100), count)
        rows = {
            "ZRANDMEMBER": [request("ZRANDMEMBER", "z")] * (count if system.family == "kvrocks" else 200 * count),
            "XTRIM": [request("XTRIM", "x", "MAXLEN", 1000 * (count - at)) for at in range(count)],
            "ZREMRANGEBYSCORE": [request("ZREMRANGEBYSCORE", "z", 0, 1000 * at + 999) for at in range(count)],
            "SETBIT": [request("SETBIT", "ab"[at % 2], at * 104_729 % 8_000_000, 1) for at in range(200 * count)],
            "BITCOUNT": [request("BITCOUNT", "a")] * count,
            "BITOP": [request("BITOP", "XOR", "c", "a", "b")] * count,
        }
        for name, call in LIBRARIES.items():
            rows[name] = [request("EVAL", f"local value = {DOCUMENT} for at = 1, 1000 do {call} end", 0)] * count
        for name, requests in rows.items():
            yield name, send(server, pipelines(requests), len(requests), clients=1)


def expiry(system: System, scale: float) -> Rows:
    """keys that live for half a second"""
    count = int(1_000_000 * scale)
    with running(system) as server:
        before = server.settle()
        written = benchmark(server, "SET k:# 0123456789abcdef PX 500", count, 16, keys=2_000_000_000)
        # Kvrocks removes expired keys only in compactions.
        began, removes = time.monotonic(), system.family != "kvrocks"
        while removes and server.call("DBSIZE") != b":0\r\n" and time.monotonic() - began < 120:
            time.sleep(0.1)
        seconds, cost = time.monotonic() - began, (server.settle() - before) / count * 1e6
    yield "SET PX", written
    yield "SET PX, with the removal", Figure(cost)
    if removes:
        yield "SET PX: seconds until all are gone", Figure(max(seconds, 0.1))


ADD_JOB = """
local id = redis.call('incr', KEYS[1])
redis.call('hset', KEYS[4] .. id, 'name', 'mail', 'data', ARGV[1], 'opts', '{"attempts":3}', 'timestamp', id)
redis.call('lpush', KEYS[2], id)
redis.call('zadd', KEYS[5], 0, '0')
redis.call('xadd', KEYS[3], 'maxlen', '~', 1000, '*', 'event', 'waiting', 'job', id)
return id"""
RUN_JOB = """
local id = redis.call('rpoplpush', KEYS[2], KEYS[6])
local job = KEYS[4] .. id
redis.call('set', job .. ':lock', 'token', 'px', 30000)
redis.call('hincrby', job, 'started', 1)
local fields = redis.call('hgetall', job)
redis.call('xadd', KEYS[3], 'maxlen', '~', 1000, '*', 'event', 'active', 'job', id)
redis.call('del', job .. ':lock')
redis.call('lrem', KEYS[6], -1, id)
redis.call('zadd', KEYS[7], id, id)
for _, old in ipairs(redis.call('zrevrange', KEYS[7], 500, -1)) do redis.call('del', KEYS[4] .. old) end
redis.call('zremrangebyrank', KEYS[7], 0, -501)
return fields"""


def queue(system: System, scale: float) -> Rows:
    """job queues on a list, on a stream, and in scripts"""
    count, job = int(100_000 * scale), text(0, 100)
    with running(system) as server:
        server.call("LPUSH", "q", *[job] * 1000)
        yield "job: list", send(server, pipelines([request("LPUSH", "q", job) + request("BRPOP", "q", 1)] * count, 8), count)
        # Kvrocks trims only exactly, and takes long for that.
        count, trim = (count // 20, "=") if system.family == "kvrocks" else (count // 2, "~")
        server.call("XGROUP", "CREATE", "s", "g", 0, "MKSTREAM")
        read, ids = request(*"XREADGROUP GROUP g c COUNT 1 STREAMS s >".split()), (f"{at + 1}-1" for at in range(count))
        steps = (request("XADD", "s", "MAXLEN", trim, 1000, at, "f", job) + read + request("XACK", "s", "g", at) for at in ids)
        yield "job: stream", send(server, pipelines(steps, 8), count, clients=1)
        keys = [f"b:{name}" for name in "id wait events job: marker active done".split()]
        add, run = (request("EVALSHA", server.load_script(code.replace("~", trim)), len(keys), *keys, job) for code in (ADD_JOB, RUN_JOB))
        send(server, pipelines([add] * 200), 200)
        yield "job: scripts", send(server, pipelines([add + run] * (count // 5), 4), count // 5)


def values(system: System, scale: float) -> Rows:
    """strings of 4 KB and of 100 KB"""
    for size, count in [(4096, int(60_000 * scale)), (100_000, int(3000 * scale))]:
        keys, label = count // 3, f"{size // 1000} KB"
        with running(system) as server:
            before, order = server.written_bytes(), random.Random(1).sample(range(count), count)
            yield f"SET {label}", send(server, pipelines((request("SET", key(at % keys), text(at, size)) for at in order), 4), count)
            if system.has_tables:
                yield f"SET {label}: bytes written for one", Figure((server.written_bytes() - before) / count / size)
            yield f"GET {label}", benchmark(server, "GET k:#", count, 4, keys=keys, clients=8)


def modules(system: System, scale: float) -> Rows:
    """JSON documents of 1 KB and of 100 KB, and a Bloom filter"""
    if system.family == "redis":
        return
    with running(system) as server:
        for items, count in [(16, int(60_000 * scale)), (1600, int(1500 * scale))]:
            keys, label = count // 3, f"{items // 16} KB"
            content = json.dumps({"total": 0, "items": [{"id": at, "name": f"{at * 7919:020}", "price": at / 4} for at in range(items)]})
            yield f"JSON.SET {label}", send(server, pipelines((request("JSON.SET", key(at % keys), "$", content) for at in range(count)), 4), count)
            for row, command in [("GET {}", "GET k:#"), ("GET {}, one value", "GET k:# $.total"), ("SET {}, one value", "SET k:# $.total 1")]:
                yield f"JSON.{row.format(label)}", benchmark(server, f"JSON.{command}", count, 4, keys=keys, clients=8)
        send(server, pipelines([request("BF.RESERVE", "filter", "0.01", "100000")]), 1)
        yield "BF.ADD", benchmark(server, "BF.ADD filter #", int(20_000 * scale), 16)


def hot(system: System, scale: float) -> Rows:
    """one key in a hundred gets all requests"""
    count = int(600_000 * scale)
    with running(system, Tuning(cache_mib=max(1, count * 50 >> 20), memtable_mib=4)) as server:
        send(server, pipelines(request("SET", key(at), text(at, 100)) for at in range(count)), count)
        for command in ("GET k:#", "SET k:# v"):
            yield f"hot keys: {command[:3]}", benchmark(server, command, count, 16, keys=count // 100)


def uncached(server: Server, row: str, requests: Iterable[bytes], depth: int) -> Rows:
    """Sends requests whose data is not in the page cache."""
    listed = list(requests)
    server.drop_pages()
    before = server.read_bytes()
    figure = send(server, pipelines(listed, depth), len(listed), clients=32)
    read = server.read_bytes() - before
    yield f"cold {row}, {depth}", figure
    yield f"cold {row}, {depth}: KB read", Figure(read / len(listed) / 1000)


def cold(system: System, scale: float) -> Rows:
    """data of ten times the cache"""
    count, row = int(640_000 * scale), "ten times the cache"
    if system.has_tables:
        with running(system, Tuning(cache_mib=max(1, count * 50 >> 20), memtable_mib=4)) as server:
            yield f"{row}: SET", send(server, pipelines(request("SET", key(at), text(at, 500)) for at in range(count)), count)
            ranks = random.Random(1).choices(range(count), [(rank + 1) ** -0.99 for rank in range(count)], k=count // 2)
            yield f"{row}: skewed GET", send(server, pipelines(request("GET", key(rank * 7919 % count)) for rank in ranks), len(ranks))
            yield f"{row}: MB of memory", Figure(server.memory_bytes() / 1e6)
            draw = random.Random(2)
            for depth in (1, 16):
                yield from uncached(server, "GET", (request("GET", key(at)) for at in draw.sample(range(count), count // 80)), depth)
            writes = [request("SET", key(at), text(-at, 500)) for at in draw.sample(range(count), count)]
            yield from uncached(server, "SET", writes[-count // 80 :], 16)
            before = server.written_bytes()
            yield f"{row}: overwrite", send(server, pipelines(writes), count)
            yield f"{row}: overwrite, KB written", Figure((server.written_bytes() - before) / count / 1000)


def members(system: System, scale: float) -> Rows:
    """cold members of collections of 2,000"""
    keys, draw = max(1, int(160 * scale)), random.Random(1)
    if system.has_tables:
        with running(system, Tuning(cache_mib=max(1, keys // 10), memtable_mib=4)) as server:
            for add, read in [("HSET", "HGET"), ("ZADD", "ZSCORE")]:
                pairs = [(text(at, 100), text(-at, 150)) if add == "HSET" else (at, text(at, 100)) for at in range(2000)]
                parts = [[word for pair in pairs[first : first + 100] for word in pair] for first in range(0, 2000, 100)]
                send(server, pipelines((request(add, f"{add}{at}", *part) for at in range(keys) for part in parts), 4), keys)
                for depth in (1, 16):
                    reads = (request(read, f"{add}{draw.randrange(keys)}", text(draw.randrange(2000), 100)) for _ in range(50 * keys))
                    yield from uncached(server, read, reads, depth)


def idle(system: System, scale: float) -> Rows:
    """5,000 idle connections"""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    with running(system) as server, ExitStack() as links:
        empty = server.memory_bytes()
        for link in (links.enter_context(server.connect()) for _ in range(5000)):
            link.sendall(request("SET", "k", "v"))
            link.recv(64)
        before = server.settle()
        time.sleep(2)
        rows = [
            ("5,000 idle: ms a second", Figure((server.processor_seconds() - before) * 500)),
            ("5,000 idle: KB each", Figure((server.memory_bytes() - empty) / 5e6)),
            ("5,000 idle: GET, 1", benchmark(server, "-t get", int(40_000 * scale), 1)),
        ]
    yield from rows


def restart(system: System, scale: float) -> Rows:
    """the start after kill -9"""
    count = int(100_000 * scale) * 10
    pairs = ([word for at in range(first, first + 10) for word in (key(at), text(at, 100))] for first in range(0, count, 10))
    with running(system, Tuning(memtable_mib=64)) as server:
        send(server, pipelines(request("MSET", *words) for words in pairs), count)
        if not system.is_durable:
            server.call("SAVE")
        server.kill()
        began = time.monotonic()
        server.spawn()
        server.await_ready()
        seconds, used = time.monotonic() - began, server.processor_seconds()
        if server.call("EXISTS", key(count - 1)) != b":1\r\n":
            raise OSError(f"{system.name} has lost keys")
    yield "start after a kill: seconds", Figure(seconds)
    yield "start after a kill: processor seconds", Figure(used)


GROUPS = (pipelined, single, serial, always, small, footprint, heavy, expiry, queue, values, modules, hot, cold, members, idle, restart, cluster)
WORKLOADS: dict[str, Workload] = {workload.__name__: workload for workload in GROUPS}

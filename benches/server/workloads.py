"""Single-server workloads. Each is a generator that measures one system, so that systems can alternate by row."""

import base64
import json
import random
import resource
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack

from clients import benchmark, pipelines, send
from figures import Row, Rows
from systems import Server, System, Tuning, Word, request, running

TEXT = base64.b64encode(random.Random(1).randbytes(3 << 20))


def text(number: int, size: int) -> bytes:
    start = number * 1_000_003 % (len(TEXT) - size)
    return TEXT[start : start + size]


def key(number: int) -> bytes:
    """Formats a key the way redis-benchmark expands `k:#`."""
    return b"k:%012d" % number


def commands(system: System, count: int, depth: int) -> Rows:
    with running(system) as server:
        digest = server.load_script("return redis.call('incr', KEYS[1])")
        for name in ("SET", "GET"):
            yield f"{name}, depth {depth}", benchmark(server, f"-t {name}", count, depth, keys=count)
        # Pops must find elements, and ZPOPMIN is very slow in Kvrocks.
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
            yield f"{name}, depth {depth}", benchmark(server, command, int(count * share), depth)


def pipelined(system: System, scale: float) -> Rows:
    """twelve basic commands at pipeline depth 16"""
    return commands(system, int(100_000 * scale), 16)


def single(system: System, scale: float) -> Rows:
    """the same commands without pipelining"""
    return commands(system, int(60_000 * scale), 1)


def always(system: System, scale: float) -> Rows:
    """SET with a sync before each reply"""
    if system.is_durable:
        with running(system, Tuning(sync="always")) as server:
            for depth, count in [(16, 200_000), (1, 30_000)]:
                # Kvrocks syncs for each request.
                count = 2400 if system.family == "kvrocks" else int(count * scale)
                yield f"Synced SET, depth {depth}", benchmark(server, "-t set", count, depth)


# For each type: the command that adds, the words in front of an element, and the request that reads all.
TYPES: dict[str, tuple[str, Callable[[int], Sequence[Word]], str]] = {
    "hash": ("HSET", lambda number: [f"field{number % 10}"], "HGETALL k:#"),
    "zset": ("ZADD", lambda number: [number * 104_729 % 1_000_000], "ZRANGE k:# 0 -1"),
    "list": ("RPUSH", lambda _: [], "LRANGE k:# 0 -1"),
    "set": ("SADD", lambda _: [], "SMEMBERS k:#"),
}


def collections(system: System, kind: str, count: int) -> Rows:
    (add, front, read), row = TYPES[kind], f"Small {kind}"
    # Python makes a request more slowly than a server runs it, so keys share their elements.
    elements = (
        [word for at in range(first, first + 10) for word in (*front(at), text(at, 12))]
        for first in range(0, 40_960, 10)
    )
    bodies = [request(add, key(0), *words).split(key(0)) for words in elements]
    with running(system, Tuning(memtable_mib=4)) as server:
        empty = server.memory_bytes()
        yield (
            f"{row}: create",
            send(server, pipelines(key(at).join(bodies[at % len(bodies)]) for at in range(count)), count),
        )
        held = server.memory_bytes() - empty
        yield f"{row}: {read.split()[0]}", benchmark(server, read, count // 2, 16, keys=count)
        if system.has_tables:
            # Overflow the memtable with values that compress to almost nothing, so that all keys are in tables.
            send(server, pipelines(request("SET", f"filler{at}", bytes(900)) for at in range(6000)), 6000, clients=1)
        yield f"{row}: bytes per key", (server.stored_bytes() if system.is_durable else held) / count
        if kind == "hash":
            yield f"{row}: HSET", benchmark(server, "HSET k:# field5 #", count // 2, 16, keys=count)


def hashes(system: System, scale: float) -> Rows:
    """many hashes of ten fields"""
    return collections(system, "hash", int(80_000 * scale))


def small(system: System, scale: float) -> Rows:
    """many sorted sets, lists and sets of ten elements"""
    for kind in ("zset", "list", "set"):
        yield from collections(system, kind, int(80_000 * scale))


def add_integers(server: Server, command: str, prefix: str, count: int, per_key: int) -> None:
    """Adds `count` elements, substituting each element's number for `#` in `command`."""
    name, arguments = command.split(" ", 1)
    batch = 1 if name == "XADD" else 10
    requests = []
    for first in range(0, count, batch):
        elements = " ".join(arguments.replace("#", str(at)) for at in range(first, min(first + batch, count)))
        requests.append(request(name, f"{prefix}{first // per_key}", *elements.encode().split()))
    send(server, pipelines(requests, 100), count, clients=1)


def footprint(system: System, scale: float) -> Rows:
    """memory per element in collections of integers"""
    if system.is_durable:
        return
    count = int(200_000 * scale)
    commands = {
        "List": "RPUSH #",
        "Stream": "XADD * sensor 17 value #",
        "Hash": "HSET # #",
        "Set": "SADD #",
        "Sorted set": "ZADD # #",
    }
    # Free blocks in jemalloc's thread caches count as allocated in aikv's statistics, but not in Redis'.
    wrapper = ["env", "MALLOC_CONF=tcache:false", "_RJEM_MALLOC_CONF=tcache:false"] if system.family == "aikv" else []
    for kind, add in commands.items():
        for size in (100, count):
            with running(system, wrapper=wrapper) as server:
                # Trigger one-time allocations, which would otherwise count as data.
                add_integers(server, add, "warmup", count // 10, size)
                empty = server.allocated_bytes()
                add_integers(server, add, "", count, size)
                held = server.allocated_bytes() - empty
            yield f"{kind}, {'100 per key' if size == 100 else 'one large key'}: bytes per element", held / count


DOCUMENT = "{id = 7, name = 'mail', price = 12.5, tags = {'a', 'b', 'c'}, options = {attempts = 3, urgent = true}}"
LIBRARIES = {
    "cjson": "cjson.decode(cjson.encode(value))",
    "cmsgpack": "cmsgpack.unpack(cmsgpack.pack(value))",
    "struct": "struct.unpack('>I4Hs', struct.pack('>I4Hs', at, 7, 'text'))",
    "bit": "bit.bxor(bit.lshift(at, 3), bit.band(at, 255))",
}


def heavy(system: System, scale: float) -> Rows:
    """1 MB bitmaps, 1,000-element ranges, and scripts that make 1,000 Lua library calls"""
    count = max(2, int(40 * scale))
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
            script = f"local value = {DOCUMENT} for at = 1, 1000 do {call} end return 1"
            rows[f"Lua {name}"] = [request("EVAL", script, 0)] * count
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
    yield "SET PX including expiry: CPU µs", cost
    if removes:
        yield "SET PX: seconds until all are gone", max(seconds, 0.1)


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
    count, job = int(40_000 * scale), text(0, 100)
    with running(system) as server:
        server.call("LPUSH", "q", *[job] * 1000)
        yield (
            "Job queue on a list",
            send(server, pipelines([request("LPUSH", "q", job) + request("BRPOP", "q", 1)] * count, 8), count),
        )
        # Kvrocks supports only exact trimming, which is slow.
        count, trim = (count // 20, "=") if system.family == "kvrocks" else (count // 2, "~")
        server.call("XGROUP", "CREATE", "s", "g", 0, "MKSTREAM")
        read, ids = request(*"XREADGROUP GROUP g c COUNT 1 STREAMS s >".split()), (f"{at + 1}-1" for at in range(count))
        steps = (
            request("XADD", "s", "MAXLEN", trim, 1000, at, "f", job) + read + request("XACK", "s", "g", at)
            for at in ids
        )
        yield "Job queue on a stream", send(server, pipelines(steps, 8), count, clients=1)
        keys = [f"b:{name}" for name in "id wait events job: marker active done".split()]
        add, run = (
            request("EVALSHA", server.load_script(code.replace("~", trim)), len(keys), *keys, job)
            for code in (ADD_JOB, RUN_JOB)
        )
        send(server, pipelines([add] * 200), 200)
        yield "Job queue in Lua", send(server, pipelines([add + run] * (count // 5), 4), count // 5)


def values(system: System, scale: float) -> Rows:
    """strings of 4 KB and of 100 KB"""
    for size, count in [(4096, int(24_000 * scale)), (100_000, int(1200 * scale))]:
        keys, label = count // 3, f"{size // 1000} KB"
        with running(system) as server:
            before, order = server.written_bytes(), random.Random(1).sample(range(count), count)
            yield (
                f"SET {label}",
                send(server, pipelines((request("SET", key(at % keys), text(at, size)) for at in order), 4), count),
            )
            if system.has_tables:
                yield f"SET {label}: write amplification", (server.written_bytes() - before) / count / size
            yield f"GET {label}", benchmark(server, "GET k:#", count, 4, keys=keys, clients=8)


def modules(system: System, scale: float) -> Rows:
    """JSON documents of 1 KB and of 100 KB, and a Bloom filter"""
    if system.family == "redis":
        return
    with running(system) as server:
        for items, count in [(16, int(15_000 * scale)), (1600, int(360 * scale))]:
            keys, label = count // 3, f"{items // 16} KB"
            content = json.dumps(
                {"total": 0, "items": [{"id": at, "name": f"{at * 7919:020}", "price": at / 4} for at in range(items)]}
            )
            yield (
                f"JSON.SET {label}",
                send(
                    server,
                    pipelines((request("JSON.SET", key(at % keys), "$", content) for at in range(count)), 4),
                    count,
                ),
            )
            for row, command in [
                ("GET {}", "GET k:#"),
                ("GET {}, one path", "GET k:# $.total"),
                ("SET {}, one path", "SET k:# $.total 1"),
            ]:
                yield f"JSON.{row.format(label)}", benchmark(server, f"JSON.{command}", count, 4, keys=keys, clients=8)
        send(server, pipelines([request("BF.RESERVE", "filter", "0.01", "100000")]), 1)
        yield "BF.ADD", benchmark(server, "BF.ADD filter #", int(5000 * scale), 16)


def hot(system: System, scale: float) -> Rows:
    """one key in a hundred gets all requests"""
    count = int(600_000 * scale)
    with running(system, Tuning(cache_mib=max(1, count * 50 >> 20), memtable_mib=4)) as server:
        send(server, pipelines(request("SET", key(at), text(at, 100)) for at in range(count)), count)
        for command in ("GET k:#", "SET k:# v"):
            yield f"Hot keys: {command[:3]}", benchmark(server, command, count, 16, keys=count // 100)


def uncached(server: Server, row: str, requests: Iterable[bytes], depth: int) -> Rows:
    """Sends requests whose data is not in the page cache."""
    listed = list(requests)
    server.drop_pages()
    before = server.read_bytes()
    figure = send(server, pipelines(listed, depth), len(listed), clients=32)
    read = server.read_bytes() - before
    yield f"Cold {row}, depth {depth}", figure
    yield f"Cold {row}, depth {depth}: KB read", read / len(listed) / 1000


def cold(system: System, scale: float) -> Rows:
    """strings that total ten times the block cache"""
    count, row = int(200_000 * scale), "10x cache"
    if system.has_tables:
        with running(system, Tuning(cache_mib=max(1, count * 50 >> 20), memtable_mib=4)) as server:
            yield (
                f"{row}: SET",
                send(server, pipelines(request("SET", key(at), text(at, 500)) for at in range(count)), count),
            )
            ranks = random.Random(1).choices(range(count), [(rank + 1) ** -0.99 for rank in range(count)], k=count // 2)
            yield (
                f"{row}: skewed GET",
                send(server, pipelines(request("GET", key(rank * 7919 % count)) for rank in ranks), len(ranks)),
            )
            yield f"{row}: MB of memory", server.memory_bytes() / 1e6
            rng = random.Random(2)
            for depth in (1, 16):
                yield from uncached(
                    server, "GET", (request("GET", key(at)) for at in rng.sample(range(count), count // 80)), depth
                )
            writes = [request("SET", key(at), text(-at, 500)) for at in rng.sample(range(count), count)]
            yield from uncached(server, "SET", writes[-count // 80 :], 16)
            before = server.written_bytes()
            yield f"{row}: overwrite", send(server, pipelines(writes), count)
            yield f"{row}: overwrite, KB written", (server.written_bytes() - before) / count / 1000


def members(system: System, scale: float) -> Rows:
    """uncached members of 2,000-element collections"""
    keys, rng = max(1, int(50 * scale)), random.Random(1)
    if system.has_tables:
        with running(system, Tuning(cache_mib=max(1, keys // 10), memtable_mib=4)) as server:
            for add, read in [("HSET", "HGET"), ("ZADD", "ZSCORE")]:
                pairs = [
                    (text(at, 100), text(-at, 150)) if add == "HSET" else (at, text(at, 100)) for at in range(2000)
                ]
                parts = [
                    [word for pair in pairs[first : first + 100] for word in pair] for first in range(0, 2000, 100)
                ]
                send(
                    server,
                    pipelines((request(add, f"{add}{at}", *part) for at in range(keys) for part in parts), 4),
                    keys,
                )
                for depth in (1, 16):
                    reads = (
                        request(read, f"{add}{rng.randrange(keys)}", text(rng.randrange(2000), 100))
                        for _ in range(50 * keys)
                    )
                    yield from uncached(server, read, reads, depth)


def cache(system: System, scale: float) -> Rows:
    """a 128 MiB maxdisk cache of 1 KB values, while it fills and when it is full"""
    # Kvrocks cannot evict.
    if system.family != "aikv" or not system.is_durable:
        return
    limit = max(8, int(128 * scale)) << 20
    value_bytes = 1000
    rng = random.Random(1)
    with running(system, tuning=None, settings={"maxdisk": limit, "maxmemory-policy": "allkeys-lru"}) as server:
        # The unmeasured phase takes the cache past its first evictions and into a steady state.
        for row, share in [("Filling cache", 0.6), (None, 1.4), ("Full cache", 2)]:
            count = int(share * limit / value_bytes)
            writes = (request("SET", rng.randbytes(8).hex(), rng.randbytes(value_bytes)) for _ in range(count))
            before = server.written_bytes()
            figure = send(server, pipelines(writes), count)
            written = server.written_bytes() - before

            has_evicted = b"\nevicted_keys:0\r" not in server.call("INFO", "stats")
            if has_evicted == (row == "Filling cache"):
                raise OSError("the cache evicted keys before it was full" if has_evicted else "the cache never evicted")
            if row:
                yield f"{row}: SET", figure
                yield f"{row}: write amplification", written / count / value_bytes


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
        time.sleep(1)
        rows: list[Row] = [
            ("5,000 idle clients: CPU ms per second", (server.cpu_seconds() - before) * 1000),
            ("5,000 idle clients: KB each", (server.memory_bytes() - empty) / 5e6),
            ("5,000 idle clients: GET, depth 1", benchmark(server, "-t get", int(20_000 * scale), 1)),
        ]
    yield from rows


def restart(system: System, scale: float) -> Rows:
    """recovery time after kill -9"""
    count = int(100_000 * scale) * 10
    pairs = (
        [word for at in range(first, first + 10) for word in (key(at), text(at, 100))] for first in range(0, count, 10)
    )
    with running(system, Tuning(memtable_mib=64)) as server:
        send(server, pipelines(request("MSET", *words) for words in pairs), count)
        if not system.is_durable:
            server.call("SAVE")
        server.kill()
        began = time.monotonic()
        server.spawn()
        server.await_ready()
        seconds, used = time.monotonic() - began, server.cpu_seconds()
        if server.call("EXISTS", key(count - 1)) != b":1\r\n":
            raise OSError(f"{system.name} has lost keys")
    yield "Restart after kill -9: seconds", seconds
    yield "Restart after kill -9: CPU seconds", used

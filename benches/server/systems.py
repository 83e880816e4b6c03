"""Starts the servers on loopback, and reads what their processes use."""

import os
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from itertools import cycle, islice
from pathlib import Path
from typing import Literal

Word = bytes | str | int


def request(*words: Word) -> bytes:
    encoded = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return b"*%d\r\n" % len(encoded) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in encoded)


# The last request of a pipeline and its reply. With them no other reply has to be parsed.
LAST_REQUEST = request("ECHO", "<end>")
LAST_REPLY = b"$5\r\n<end>\r\n"


@dataclass(frozen=True)
class Tuning:
    sync: str = "everysec"
    cache_mib: int = 256
    # Small, so that short runs pay for flushes and compactions.
    memtable_mib: int = 16


@dataclass(frozen=True)
class System:
    name: str
    program: str
    family: Literal["aikv", "kvrocks", "redis"]
    is_durable: bool
    # The cores that the server may use.
    cores: tuple[int, ...]

    @property
    def has_tables(self) -> bool:
        return self.is_durable and self.family != "redis"

    def settings(self, tuning: Tuning) -> dict[str, Word]:
        if self.family == "kvrocks":
            return {
                "workers": len(self.cores),
                "rocksdb.block_cache_size": tuning.cache_mib,
                "rocksdb.write_buffer_size": tuning.memtable_mib,
                "rocksdb.compression": "lz4",
                "rocksdb.compression_start_level": 0,
                "rocksdb.wal_ttl_seconds": 0,
                "rocksdb.wal_size_limit_mb": 0,
                "rocksdb.write_options.sync": "yes" if tuning.sync == "always" else "no",
            }
        common: dict[str, Word] = {"save": "", "appendfsync": tuning.sync}
        if self.family == "redis":
            return {**common, "appendonly": "yes" if self.is_durable else "no"}
        if self.is_durable:
            return {**common, "memtable-bytes": tuning.memtable_mib << 20, "block-cache-bytes": tuning.cache_mib << 20}
        return {**common, "engine": "memory"}


TABLES = (".sst", ".val", ".blob")
PORTS = cycle(range(25_100, 25_500))


def free_port() -> int:
    """A node of a cluster also listens 10,000 and 20,000 above its port."""
    for port in islice(PORTS, 400):
        with suppress(OSError), ExitStack() as bound:
            for offset in (0, 10_000, 20_000):
                bound.enter_context(socket.create_server(("127.0.0.1", port + offset)))
            return port
    raise OSError("the ports from 25,100 to 25,499 are in use")


class Server:
    """The process of a system."""

    def __init__(self, system: System, tuning: Tuning, directory: str, port: int, more: dict[str, Word]) -> None:
        self.system, self.directory, self.port = system, Path(directory), port
        settings = {"bind": "127.0.0.1", "port": self.port, "dir": directory, **system.settings(tuning), **more}
        self.line = [system.program, *(word for name, value in settings.items() for word in (f"--{name}", str(value)))]
        self.spawn()

    def spawn(self) -> None:
        pinned = ["taskset", "-c", ",".join(map(str, self.system.cores)), *self.line]
        self.process = subprocess.Popen(pinned, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        self.proc = Path(f"/proc/{self.process.pid}")

    def await_ready(self) -> None:
        while self.process.poll() is None:
            with suppress(OSError):
                self.call("EXISTS", "none")
                return
            time.sleep(0.02)
        raise OSError(f"this has ended at its start: {' '.join(self.line)}")

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def connect(self) -> socket.socket:
        link = socket.create_connection(("127.0.0.1", self.port), timeout=300)
        link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return link

    def call(self, *words: Word) -> bytes:
        with self.connect() as link:
            link.sendall(request(*words) + LAST_REQUEST)
            reply = b""
            while not reply.endswith(LAST_REPLY):
                part = link.recv(1 << 16)
                reply += part
                if not part or reply.startswith(b"-"):
                    raise OSError(f"{self.system.name} refuses {words[0]!r}: {reply!r}")
            return reply.removesuffix(LAST_REPLY)

    def load_script(self, source: str) -> str:
        return self.call("SCRIPT", "LOAD", source).split()[1].decode()

    def processor_seconds(self) -> float:
        """Includes the children that have ended."""
        children = sum(map(int, status(self.proc)[13:15])) / os.sysconf("SC_CLK_TCK")
        # This is the number that `clock_getcpuclockid` returns.
        return time.clock_gettime(~self.process.pid << 3 | 2) + children

    def is_busy(self) -> bool:
        try:
            if any(status(thread)[0] in "RD" for thread in (self.proc / "task").iterdir()):
                return True
        except OSError:
            return True
        return self.system.family == "redis" and b"aof_rewrite_in_progress:1" in self.call("INFO", "persistence")

    def settle(self) -> float:
        """Waits up to a minute for the end of background work. Returns the processor time."""
        for _ in range(1500):
            before = self.processor_seconds()
            time.sleep(0.04)
            if self.processor_seconds() - before < 0.003 and not self.is_busy():
                break
        return self.processor_seconds()

    def memory_bytes(self) -> int:
        return field(self.proc / "status", "RssAnon") << 10

    def allocated_bytes(self) -> int:
        """Leaves out the pages that the allocator has yet to return."""
        name = b"allocator_allocated:" if self.system.family == "aikv" else b"used_memory:"
        return int(self.call("INFO", "memory").partition(name)[2].split()[0])

    def written_bytes(self) -> int:
        return field(self.proc / "io", "write_bytes")

    def read_bytes(self) -> int:
        return field(self.proc / "io", "read_bytes")

    def drop_pages(self) -> None:
        """Drops the server's tables from the page cache."""
        self.settle()
        for path in self.directory.rglob("*"):
            if path.suffix in TABLES:
                with suppress(FileNotFoundError), path.open("rb") as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def stored_bytes(self) -> int:
        """Leaves out the logs of the engines, which are bounded and partly preallocated."""
        files = (path for path in self.directory.rglob("*") if path.is_file())
        return sum(path.stat().st_size for path in files if not self.system.has_tables or path.suffix in TABLES)


def status(process: Path) -> list[str]:
    return (process / "stat").read_text().rpartition(")")[2].split()


def field(file: Path, name: str) -> int:
    return next(int(line.split()[1]) for line in file.read_text().splitlines() if line.startswith(name))


@contextmanager
def started(system: System, tuning: Tuning, port: int, more: dict[str, Word]) -> Iterator[Server]:
    with tempfile.TemporaryDirectory(prefix="aikv-bench-") as directory:
        server = Server(system, tuning, directory, port, more)
        try:
            yield server
        finally:
            server.kill()


@contextmanager
def running(system: System, tuning: Tuning = Tuning()) -> Iterator[Server]:
    with started(system, tuning, free_port(), {}) as server:
        server.await_ready()
        yield server

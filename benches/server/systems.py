"""Starts servers on loopback and reads their resource usage."""

import os
import re
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from itertools import cycle, islice
from pathlib import Path
from typing import IO, Literal

Word = bytes | str | int


def request(*words: Word) -> bytes:
    encoded = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return b"*%d\r\n" % len(encoded) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in encoded)


# A sentinel request ends every pipeline, so that the client need not parse the other replies.
LAST_REQUEST = request("ECHO", "<end>")
LAST_REPLY = b"$5\r\n<end>\r\n"

REPLY_TIMEOUT_SECONDS = 60
BACKGROUND_TIMEOUT_SECONDS = 600


@dataclass(frozen=True)
class Tuning:
    sync: str = "everysec"
    cache_mib: int = 256
    # Small, so that short runs pay for flushes and compactions.
    memtable_mib: int = 16


DEFAULT_TUNING = Tuning()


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

    def version(self) -> str:
        output = subprocess.run([self.program, "--version"], capture_output=True, text=True, check=False).stdout
        if self.family == "aikv":
            return output.strip()
        number = re.search(r"\d+\.\d+\.\d+", output)
        return f"{self.name} {number[0] if number else '(unknown version)'}"

    def settings(self, tuning: Tuning | None) -> dict[str, Word]:
        """Translates `tuning` into this server's settings. `None` keeps a disk engine's own default sizes."""
        if tuning is None:
            if not self.has_tables:
                return self.settings(DEFAULT_TUNING)
            # Kvrocks does not sync its writes by default.
            return {"appendfsync": DEFAULT_TUNING.sync} if self.family == "aikv" else {}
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
    """Finds a port that also suits a cluster node, which listens 10,000 and 20,000 above it too."""
    for port in islice(PORTS, 400):
        with suppress(OSError), ExitStack() as bound:
            for offset in (0, 10_000, 20_000):
                bound.enter_context(socket.create_server(("127.0.0.1", port + offset)))
            return port
    raise OSError("the ports from 25,100 to 25,499 are in use")


def call(link: socket.socket, *words: Word) -> bytes:
    link.sendall(request(*words) + LAST_REQUEST)
    reply = b""
    while not reply.endswith(LAST_REPLY):
        part = link.recv(1 << 16)
        reply += part
        if not part or reply.startswith(b"-"):
            raise OSError(f"the server rejected {words[0]!r}: {reply!r}")
    return reply.removesuffix(LAST_REPLY)


class Server:
    """A running server process."""

    def __init__(self, system: System, line: list[str], directory: Path, port: int, log: IO[bytes]) -> None:
        self.system = system
        self.line = line
        self.directory = directory
        self.port = port
        self.log = log
        self.spawn()

    def spawn(self) -> None:
        self.process = subprocess.Popen(self.line, stdout=self.log, stderr=self.log)
        self.proc = Path(f"/proc/{self.process.pid}")

    def await_ready(self) -> None:
        while self.process.poll() is None:
            with suppress(OSError):
                self.call("EXISTS", "none")
                return
            time.sleep(0.02)
        raise OSError(f"the server exited during startup: {' '.join(self.line)}")

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def connect(self) -> socket.socket:
        link = socket.create_connection(("127.0.0.1", self.port), timeout=REPLY_TIMEOUT_SECONDS)
        link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return link

    def call(self, *words: Word) -> bytes:
        with self.connect() as link:
            return call(link, *words)

    def await_info(self, line: bytes) -> None:
        """Waits until `INFO` has this `field:value` line."""
        name = line.partition(b":")[0]
        deadline = time.monotonic() + BACKGROUND_TIMEOUT_SECONDS
        while line not in (info := self.call("INFO", "all")):
            if name not in info or time.monotonic() > deadline:
                raise OSError(f"INFO does not report {line.decode()}")
            time.sleep(0.1)

    def load_script(self, source: str) -> str:
        return self.call("SCRIPT", "LOAD", source).split()[1].decode()

    def cpu_seconds(self) -> float:
        """Includes child processes that have exited, such as an AOF rewrite."""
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
        """Waits up to a minute for background work to finish, and returns the total CPU time."""
        for _ in range(1500):
            before = self.cpu_seconds()
            time.sleep(0.04)
            if self.cpu_seconds() - before < 0.003 and not self.is_busy():
                break
        return self.cpu_seconds()

    def memory_bytes(self) -> int:
        return field(self.proc / "status", "RssAnon") << 10

    def peak_memory_bytes(self) -> int:
        return field(self.proc / "status", "VmHWM") << 10

    def allocated_bytes(self) -> int:
        """Excludes free pages that the allocator has yet to return."""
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
        """Excludes write-ahead logs, which are bounded and partly preallocated."""
        files = (path for path in self.directory.rglob("*") if path.is_file())
        return sum(path.stat().st_size for path in files if not self.system.has_tables or path.suffix in TABLES)


def status(process: Path) -> list[str]:
    return (process / "stat").read_text().rpartition(")")[2].split()


def field(file: Path, name: str) -> int:
    return next(int(line.split()[1]) for line in file.read_text().splitlines() if line.startswith(name))


@contextmanager
def started(system: System, port: int, settings: dict[str, Word], wrapper: Sequence[str] = ()) -> Iterator[Server]:
    """Runs a server in a temporary directory, without waiting for it. `wrapper` is a command that execs it."""
    with tempfile.TemporaryDirectory(prefix="aikv-bench-") as directory, tempfile.TemporaryFile() as log:
        line = [*wrapper, "taskset", "-c", ",".join(map(str, system.cores)), system.program]
        for name, value in {"bind": "127.0.0.1", "port": port, "dir": directory, **settings}.items():
            line += [f"--{name}", str(value)]

        server = Server(system, line, Path(directory), port, log)
        try:
            yield server
        except OSError as error:
            # A dying server closes its sockets before its exit status is available.
            with suppress(subprocess.TimeoutExpired):
                code = server.process.wait(0.2)
                log.seek(0)
                raise OSError(f"{error}; exit status {code}, last output {log.read()[-300:]!r}") from error
            raise
        finally:
            server.kill()


@contextmanager
def running(
    system: System,
    tuning: Tuning | None = DEFAULT_TUNING,
    wrapper: Sequence[str] = (),
    settings: dict[str, Word] | None = None,
) -> Iterator[Server]:
    with started(system, free_port(), system.settings(tuning) | (settings or {}), wrapper) as server:
        server.await_ready()
        yield server

"""Runs the script in the Kvrocks migration guide against real servers, and compares their data afterwards.

`KVROCKS` and `AIKV` name the binaries. `.ci/run kvrocks` installs Kvrocks and redis-py.
"""

import os
import re
import socket
import subprocess
import sys
import tempfile
import time
import unittest
from pathlib import Path
from typing import Any

import redis

GUIDE = Path(__file__).resolve().parents[2] / "docs/server/migrating.md"
TIMEOUT_SECONDS = 600
# The number of cursors that Kvrocks remembers. An older one silently restarts its scan.
KVROCKS_CURSORS = 16_384

# Strings that change if they are parsed as numbers or as text.
STRINGS = [b"", b"0", b"00", b"-0", b"7", b"007", b"0612345678", b"1e3", b" 1", b"\xff\x00\r\n"]
SCORES = ["-inf", "inf", "0.1", "0.30000000000000004", "1e-300", "9007199254740993"]


class Server:
    """A server on a free loopback port, which stops at the end of the test."""

    def __init__(self, test: unittest.TestCase, variable: str) -> None:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self.port: int = listener.getsockname()[1]
        directory = test.enterContext(tempfile.TemporaryDirectory())
        command = [os.environ[variable], "--bind", "127.0.0.1", "--port", str(self.port), "--dir", directory]
        process = test.enterContext(subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))
        test.addCleanup(process.kill)

        self.client = test.enterContext(redis.Redis(host="127.0.0.1", port=self.port, protocol=2))
        self.client.response_callbacks.clear()
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not self.is_ready():
            test.assertIsNone(process.poll(), f"{command[0]} exited")
            test.assertLess(time.monotonic(), deadline, f"{command[0]} did not start")
            time.sleep(0.05)

    def is_ready(self) -> bool:
        try:
            self.ask("GET", "ready")
        except redis.ConnectionError:
            return False
        return True

    def ask(self, *request: bytes | str | int) -> Any:
        return self.client.execute_command(*request)

    def value(self, key: bytes) -> Any:
        """Reads a whole value, without the cursors that the script uses."""
        match self.ask("TYPE", key):
            case b"string" | b"bitmap":
                return self.ask("GET", key)
            case b"hash":
                return dict(pairs(self.ask("HGETALL", key)))
            case b"set":
                return set(self.ask("SMEMBERS", key))
            case b"zset":
                return [(member, float(score)) for member, score in pairs(self.ask("ZRANGE", key, 0, -1, "WITHSCORES"))]
            case b"list":
                return self.ask("LRANGE", key, 0, -1)
            case b"stream":
                return self.ask("XRANGE", key, "-", "+")
            case b"ReJSON-RL":
                return self.ask("JSON.GET", key)
            case kind:
                raise AssertionError(f"{key!r} has the type {kind!r}")


def pairs(items: list[bytes]) -> list[tuple[bytes, bytes]]:
    return list(zip(items[::2], items[1::2], strict=True))


class MigrationTest(unittest.TestCase):
    def setUp(self) -> None:
        self.source = Server(self, "KVROCKS")
        self.target = Server(self, "AIKV")

    def migrate(self, batch: int | None = None) -> str:
        """Runs the guide's script, and returns what it prints."""
        [script] = re.findall(r"^```python\n(.*?)^```", GUIDE.read_text(), re.M | re.S)
        edits = {"port=6666": f"port={self.source.port}", "port=6379": f"port={self.target.port}"}
        if batch:
            edits["BATCH = 1000"] = f"BATCH = {batch}"
        for before, after in edits.items():
            self.assertIn(before, script)
            script = script.replace(before, after)

        return subprocess.check_output([sys.executable], input=script, text=True, timeout=TIMEOUT_SECONDS)

    def assert_same_data(self) -> None:
        # Kvrocks lists the empty key as nil.
        keys = [key or b"" for key in self.source.ask("KEYS", "*")]
        self.assertTrue(keys)
        self.assertCountEqual(self.target.ask("KEYS", "*"), keys)
        for key in keys:
            self.assertEqual(self.target.value(key), self.source.value(key), key)

    def add_collections(self, name: str, members: list[bytes]) -> None:
        self.source.ask("HSET", f"hash:{name}", *(word for member in members for word in (member, member)))
        self.source.ask("SADD", f"set:{name}", *members)
        self.source.ask("RPUSH", f"list:{name}", *members)
        for index, member in enumerate(members):
            self.source.ask("ZADD", f"zset:{name}", SCORES[index % len(SCORES)], member)
            self.source.ask("XADD", f"stream:{name}", "*", "repeated", member, "repeated", index)

    def test_strings_are_copied_byte_for_byte(self) -> None:
        for string in STRINGS:
            self.source.ask("SET", string, string)
        self.add_collections("strings", STRINGS)
        self.source.ask("JSON.SET", "json", "$", '{"a":[1,2.5,"007",null]}')

        self.assertEqual(self.migrate(), "")
        self.assertEqual(self.target.ask("MGET", *STRINGS), STRINGS)
        self.assert_same_data()

    def test_keys_of_every_size_are_copied(self) -> None:
        for size in (1, 999, 1000, 1001, 5000):
            self.add_collections(str(size), [b"%05d" % index for index in range(size)])
            self.source.ask("SET", f"string:{size}", os.urandom(size * 1000))
        for index in range(2000):
            self.source.ask("SET", f"small:{index}", index)

        self.migrate()
        self.assert_same_data()

    def test_running_again_does_not_duplicate_elements(self) -> None:
        self.add_collections("strings", STRINGS)

        self.migrate()
        self.migrate()
        self.assert_same_data()

    def test_large_key_does_not_restart_the_key_scan(self) -> None:
        self.source.ask("SADD", "a", *range(KVROCKS_CURSORS + 1))
        self.source.ask("SET", "b", "after the large key")

        self.migrate(batch=1)
        self.assert_same_data()

    def test_expiry_is_kept(self) -> None:
        self.source.ask("SET", "expires", "soon", "EX", 3600)
        self.source.ask("SET", "stays", "forever")

        self.migrate()
        self.assertIn(self.target.ask("TTL", "expires"), range(1, 3602))
        self.assertEqual(self.target.ask("TTL", "stays"), -1)

    def test_keys_that_need_manual_work_are_named(self) -> None:
        self.source.ask("SETBIT", "bits", 100_001, 1)
        self.source.ask("BF.ADD", "filter", "item")
        self.source.ask("PFADD", "counter", "item")

        output = self.migrate()
        self.assertEqual(self.target.ask("BITPOS", "bits", 1), 100_001)
        self.assertRegex(output, "BITFIELD.*'bits'")
        self.assertRegex(output, "not copied.*'filter'")
        self.assertRegex(output, "not copied.*'counter'")

    def test_json_that_would_be_rounded_is_not_copied(self) -> None:
        self.source.ask("JSON.SET", "fits", "$", f'[{-(2**63)},{2**64 - 1},1e22,0.1,"{2**64}"]')
        too_large = {"above": 2**64, "below": -(2**63) - 1, "huge": 10**200 + 1}
        for key, number in too_large.items():
            self.source.ask("JSON.SET", key, "$", f'{{"a":[{number}]}}')

        output = self.migrate()
        self.assertEqual(self.target.ask("KEYS", "*"), [b"fits"])
        self.assertEqual(self.target.value(b"fits"), self.source.value(b"fits"))
        for key in too_large:
            self.assertRegex(output, f"not copied.*'{key}'")

"""Clients that connect through the Service, and the check that no acknowledged write is lost."""

import io
import random
import socket
import time

from release import Release
from support import GATEWAY, spawn, until

TLS_PORT = 6380
KEYS = 32


class Client:
    def __init__(self, release: Release, timeout: int = 3) -> None:
        self.release = release
        self.timeout = timeout
        self.password = release.secret()["password"]
        self.streams: dict[tuple[str, int], io.BufferedRWPair] = {}
        self.address: tuple[str, int] | None = None

    def send_to(self, address: tuple[str, int], command: str) -> str:
        """Returns one pod's reply, which is empty if the connection fails."""
        try:
            reply = "+OK" if address in self.streams else self._connect(address)
            if reply == "+OK":
                reply = self._exchange(address, command)
        except OSError:
            reply = ""
        if not reply.startswith(("+", ":", "$", "-MOVED")):
            self.streams.pop(address, None)
        return reply

    def _connect(self, address: tuple[str, int]) -> str:
        connection = socket.create_connection(address, self.timeout)
        if address[1] == TLS_PORT:
            connection = self.release.api.tls.wrap_socket(connection, server_hostname=GATEWAY)
        self.streams[address] = connection.makefile("rwb")
        return self._exchange(address, f"AUTH {self.password}")

    def _exchange(self, address: tuple[str, int], command: str) -> str:
        stream = self.streams[address]
        stream.write(f"{command}\r\n".encode())
        stream.flush()
        line = stream.readline().decode().rstrip()
        return "$" + stream.readline().decode().rstrip() if line.startswith("$") and line != "$-1" else line

    def send(self, command: str) -> str | None:
        """Returns the reply after following a redirect, or None on any error."""
        if self.address is None:
            if not (endpoints := self.release.endpoints()):
                return None
            self.address = random.choice(endpoints)

        reply = self.send_to(self.address, command)
        if reply.startswith("-MOVED"):
            for pod in self.release.pods().values():
                if pod.ip and f" {pod.name}." in reply:
                    reply = self.send_to((pod.ip, self.address[1]), command)
        if reply.startswith(("+", ":", "$")):
            return reply
        self.address = None
        return None


class Writer:
    """Appends sequence numbers to a few keys in the background until it is stopped."""

    def __init__(self, release: Release) -> None:
        self.release = release
        self.acknowledged: list[int] = []
        self.longest_pause = 0.0
        self.is_running = True
        self.thread = spawn(self._write)

    def _write(self) -> None:
        client = Client(self.release)
        number = 0
        last = time.monotonic()
        while self.is_running:
            number += 1
            if client.send(f"APPEND {number % KEYS} <{number}>"):
                self.acknowledged.append(number)
                self.longest_pause = max(self.longest_pause, time.monotonic() - last)
                last = time.monotonic()
            time.sleep(0.1)

    def check(self, step: str) -> None:
        """Checks that writes make progress and that every acknowledged one can be read."""
        if self.is_running:
            count = len(self.acknowledged)
            until("more writes are acknowledged", lambda: len(self.acknowledged) > count + 10)
        client = Client(self.release)
        writes = self.acknowledged.copy()
        values = [until("a read succeeds", client.send, f"GET {key}") for key in range(KEYS)]
        lost = [number for number in writes if f"<{number}>" not in values[number % KEYS]]
        assert not lost, f"acknowledged writes were lost: {lost}"
        print(f"ok: {self.release.namespace}: {step} ({len(writes)} writes, longest pause {self.longest_pause:.1f} s)")
        self.longest_pause = 0.0

    def stop(self) -> None:
        self.is_running = False
        self.thread.join()

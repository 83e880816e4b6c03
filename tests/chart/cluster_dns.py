"""Serves pod names from EndpointSlices, caching both addresses and missing names for 30 seconds as CoreDNS does.

Each client has its own cache, so that pods can disagree as they do with several DNS replicas or node-local caches.
"""

import socket
import struct
import time

from control_plane import ControlPlane
from support import GATEWAY

CACHE_SECONDS = 30
HEADER_BYTES = 12
TYPE_A = 1
CLASS_IN = 1
RESPONSE_FLAGS = 0x8580
NXDOMAIN = 3
POINTER_TO_QUESTION = 0xC000 | HEADER_BYTES


class ClusterDns:
    def __init__(self, api: ControlPlane) -> None:
        self.api = api
        self.cache: dict[tuple[str, ...], tuple[float, str | None]] = {}
        self.socket = socket.socket(type=socket.SOCK_DGRAM)
        self.socket.bind((GATEWAY, 53))

    def serve(self) -> None:
        while True:
            query, client = self.socket.recvfrom(512)
            self.socket.sendto(self._respond(query, client[0]), client)

    def cache_as_missing(self, clients: list[str], name: str, seconds: int = CACHE_SECONDS) -> None:
        for client in clients:
            self.cache[(client, *name.split("."))] = (time.monotonic() + seconds, None)

    def _respond(self, query: bytes, client: str) -> bytes:
        labels = []
        offset = HEADER_BYTES
        while length := query[offset]:
            labels.append(query[offset + 1 : offset + 1 + length].decode())
            offset += 1 + length
        (record_type,) = struct.unpack_from("!H", query, offset + 1)

        expiry, address = self.cache.get((client, *labels), (0.0, None))
        if expiry <= time.monotonic():
            address = self._resolve(labels)
            self.cache[(client, *labels)] = (time.monotonic() + CACHE_SECONDS, address)

        answer = b""
        if address and record_type == TYPE_A:
            answer = struct.pack("!HHHIH", POINTER_TO_QUESTION, TYPE_A, CLASS_IN, CACHE_SECONDS, 4)
            answer += socket.inet_aton(address)
        header = struct.pack("!5H", RESPONSE_FLAGS | (0 if address else NXDOMAIN), 1, bool(answer), 0, 0)
        return query[:2] + header + query[HEADER_BYTES : offset + 5] + answer

    def _resolve(self, labels: list[str]) -> str | None:
        if labels[3:] != ["svc"]:
            return None
        host, service, namespace, _ = labels
        for item in self.api.slices(namespace, service):
            for endpoint in item["endpoints"] or []:
                if endpoint.get("hostname") == host and endpoint["conditions"]["ready"]:
                    return str(endpoint["addresses"][0])
        return None

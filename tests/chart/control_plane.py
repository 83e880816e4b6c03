"""Runs etcd, kube-apiserver and kube-controller-manager, and provides an API client.

The caller must be in its own network namespace, and in a PID namespace that ends these processes when it exits.
"""

import base64
import http.client
import json
import os
import secrets
import ssl
import subprocess
from contextlib import closing, suppress
from pathlib import Path

from support import GATEWAY, TIMEOUT_SECONDS, Json, run, spawn, until

API_PORT = 6443
CONTROLLERS = "statefulset,job,endpointslice,disruption,serviceaccount,garbagecollector,pvc-protection"


class ControlPlane:
    def __init__(self, directory: Path) -> None:
        self.dir = directory
        self.certificate = directory / "api.crt"
        self.key = directory / "api.key"
        self.token = secrets.token_hex()
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._write_credentials()
        self.tls = ssl.create_default_context(cafile=self.certificate)

        etcd = "http://127.0.0.1:2379"
        self._start("etcd", data_dir=directory / "etcd", listen_client_urls=etcd, advertise_client_urls=etcd)
        self._start(
            "kube-apiserver",
            etcd_servers=etcd,
            bind_address=GATEWAY,
            advertise_address=GATEWAY,
            secure_port=API_PORT,
            tls_cert_file=self.certificate,
            tls_private_key_file=self.key,
            token_auth_file=directory / "tokens",
            authorization_mode="RBAC",
            service_account_issuer=f"https://{GATEWAY}",
            service_account_key_file=self.key,
            service_account_signing_key_file=self.key,
            service_cluster_ip_range="10.96.0.0/24",
            enable_priority_and_fairness="false",
        )
        until("the API server is ready", self._is_ready)
        self._start(
            "kube-controller-manager",
            kubeconfig=directory / "kubeconfig",
            controllers=CONTROLLERS,
            leader_elect="false",
            secure_port=0,
        )
        self.pods = Watch(self, "/api/v1/pods")
        self.stateful_sets = Watch(self, "/apis/apps/v1/statefulsets")
        self.endpoint_slices = Watch(self, "/apis/discovery.k8s.io/v1/endpointslices")

    def _write_credentials(self) -> None:
        subject = ["-subj", "/CN=api", "-addext", f"subjectAltName=IP:{GATEWAY}"]
        files = ["-keyout", self.key, "-out", self.certificate]
        run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", 2, *subject, *files)
        (self.dir / "tokens").write_text(f"{self.token},admin,admin,system:masters\n")
        cluster = {"server": f"https://{GATEWAY}:{API_PORT}", "certificate-authority": str(self.certificate)}
        config = {
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        (self.dir / "kubeconfig").write_text(json.dumps(config))
        os.environ["KUBECONFIG"] = str(self.dir / "kubeconfig")

    def _start(self, program: str, **flags: object) -> None:
        arguments = [f"--{name.replace('_', '-')}={value}" for name, value in flags.items()]
        with open(self.dir / f"{program}.log", "wb") as log:
            self.processes[program] = subprocess.Popen([program, *arguments], stdout=log, stderr=log)

    def _is_ready(self) -> bool:
        for program, process in self.processes.items():
            assert process.poll() is None, (self.dir / f"{program}.log").read_text()[-2000:]
        with suppress(OSError), closing(self.send("GET", "/readyz")) as connection:
            return connection.getresponse().status == 200
        return False

    def send(self, method: str, path: str, body: Json | None = None) -> http.client.HTTPSConnection:
        connection = http.client.HTTPSConnection(GATEWAY, API_PORT, timeout=TIMEOUT_SECONDS, context=self.tls)
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": content_type}
        connection.request(method, path, None if body is None else json.dumps(body), headers)
        return connection

    def call(self, method: str, path: str, body: Json | None = None, tolerate: tuple[int, ...] = ()) -> Json:
        """Returns the response, or an empty object if its status is one to `tolerate`."""
        with closing(self.send(method, path, body)) as connection:
            response = connection.getresponse()
            result: Json = json.load(response)
        if response.status in tolerate:
            return {}
        assert response.status < 300, f"{method} {path}: {result}"
        return result

    def find(self, path: str) -> Json:
        return self.call("GET", path, tolerate=(404,))

    def secret(self, namespace: str, name: str) -> dict[str, str]:
        data = self.find(f"/api/v1/namespaces/{namespace}/secrets/{name}").get("data", {})
        return {key: base64.b64decode(value).decode() for key, value in data.items()}

    def slices(self, namespace: str, service: str) -> list[Json]:
        slices = self.endpoint_slices.in_namespace(namespace)
        return [item for item in slices if item["metadata"]["labels"]["kubernetes.io/service-name"] == service]


class Watch:
    """A local copy of all objects of one kind, by UID."""

    def __init__(self, api: ControlPlane, path: str) -> None:
        self.api = api
        self.path = path
        self.objects: dict[str, Json] = {}
        spawn(self._follow)

    def _follow(self) -> None:
        while True:
            listing = until(f"{self.path} can be listed", self.api.call, "GET", self.path, None, (429,))
            self.objects = {item["metadata"]["uid"]: item for item in listing["items"]}
            query = f"?watch=1&timeoutSeconds=300&resourceVersion={listing['metadata']['resourceVersion']}"
            with closing(self.api.send("GET", self.path + query)) as connection:
                for event in map(json.loads, connection.getresponse()):
                    if event.get("type") in ("ADDED", "MODIFIED"):
                        self.objects[event["object"]["metadata"]["uid"]] = event["object"]
                    elif event.get("type") == "DELETED":
                        del self.objects[event["object"]["metadata"]["uid"]]

    def in_namespace(self, namespace: str) -> list[Json]:
        return [item for item in list(self.objects.values()) if item["metadata"]["namespace"] == namespace]

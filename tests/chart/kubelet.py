"""Stands in for the scheduler, the kubelet and the volume provisioner.

It runs each pod that the API server lists, with its volumes, probes, preStop hook and restarts, and reports its status.
"""

import http.client
import os
import re
import signal
import subprocess
import time
from contextlib import closing, suppress
from pathlib import Path

from control_plane import API_PORT, ControlPlane
from sandbox import Sandbox
from support import GATEWAY, TIMEOUT_SECONDS, Json, spawn

NODES = 3
TICK_SECONDS = 0.5
RESTART_DELAY_SECONDS = 3
# As in dist/Dockerfile.
IMAGE_ENV = {"PATH": "/opt/bin:/usr/bin:/bin", "AIKV_DEFAULT_DIR": "/data", "AIKV_DEFAULT_BIND": "0.0.0.0"}


class Kubelet:
    def __init__(self, api: ControlPlane, images: dict[str, Path]) -> None:
        """`images` maps each image that can be pulled to the directory with its binaries."""
        self.api = api
        self.images = images
        self.pods: dict[str, Pod] = {}
        for number in range(NODES):
            metadata = {"name": f"node-{number}", "labels": {"topology.kubernetes.io/zone": f"zone-{number}"}}
            api.call("POST", "/api/v1/nodes", {"metadata": metadata})

    def serve(self) -> None:
        while True:
            for uid, manifest in self.api.pods.objects.copy().items():
                if uid not in self.pods:
                    self.pods[uid] = Pod(self.api, manifest, self.images)
                    spawn(self.pods[uid].run)
            time.sleep(TICK_SECONDS)


class Pod:
    def __init__(self, api: ControlPlane, manifest: Json, images: dict[str, Path]) -> None:
        self.api = api
        self.metadata = manifest["metadata"]
        self.spec = manifest["spec"]
        (self.container,) = self.spec["containers"]
        self.image = images.get(self.container["image"])
        self.name: str = self.metadata["name"]
        self.namespace: str = self.metadata["namespace"]
        self.uid: str = self.metadata["uid"]
        self.ordinal = int(self.metadata["labels"].get("apps.kubernetes.io/pod-index", 0))
        self.node = f"node-{self.ordinal % NODES}"
        self.prefix = f"/api/v1/namespaces/{self.namespace}"
        self.path = f"{self.prefix}/pods/{self.name}"
        self.log = api.dir / f"{self.namespace}.{self.name}.log"
        self.env = self._environment()
        self.ip = ""
        self.is_ready = False
        self.restarts = 0
        self.stopped_uncleanly = False

    def _environment(self) -> dict[str, str]:
        fields = {"metadata.name": self.name, "metadata.namespace": self.namespace, "spec.nodeName": self.node}
        fields |= {f"metadata.labels['{name}']": value for name, value in self.metadata["labels"].items()}
        env = {**IMAGE_ENV, "KUBERNETES_SERVICE_HOST": GATEWAY, "KUBERNETES_SERVICE_PORT": str(API_PORT)}
        for entry in self.container["env"]:
            source = entry.get("valueFrom")
            env[entry["name"]] = fields.get(source["fieldRef"]["fieldPath"], "") if source else entry["value"]
        return env

    def exists(self) -> bool:
        return self.uid in self.api.pods.objects

    def is_deleted(self) -> bool:
        manifest = self.api.pods.objects.get(self.uid)
        return manifest is None or "deletionTimestamp" in manifest["metadata"]

    def run(self) -> None:
        binding = {"metadata": {"name": self.name, "uid": self.uid}, "target": {"name": self.node}}
        self.api.call("POST", f"{self.path}/binding", binding, tolerate=(404, 409))

        # A pod stays pending while its image or one of its volumes is missing.
        while not self.is_deleted():
            if not self.ip and self.image and (mounts := self._sync_volumes()):
                self._run_sandbox({"/opt/bin": self.image, **mounts})
            time.sleep(TICK_SECONDS)
        self.force_delete()

    def force_delete(self) -> None:
        options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}}
        self.api.call("DELETE", self.path, options, tolerate=(404, 409))

    def _directory(self, name: str) -> Path:
        path = self.api.dir / "volumes" / name
        path.mkdir(parents=True, exist_ok=True)
        os.chown(path, 0, self.spec["securityContext"]["fsGroup"])
        path.chmod(0o2775)
        return path

    def _sync_volumes(self) -> dict[str, Path] | None:
        """Creates or updates the volumes, and returns them by mount point unless one is missing."""
        volumes = {volume["name"]: path for volume in self.spec["volumes"] if (path := self._sync_volume(volume))}
        if len(volumes) < len(self.spec["volumes"]):
            return None
        return {mount["mountPath"]: volumes[mount["name"]] for mount in self.container["volumeMounts"]}

    def _sync_volume(self, volume: Json) -> Path | None:
        if source := volume.get("persistentVolumeClaim"):
            claim = self.api.find(f"{self.prefix}/persistentvolumeclaims/{source['claimName']}").get("metadata")
            return self._directory(claim["uid"]) if claim and "deletionTimestamp" not in claim else None

        path = self._directory(f"{self.uid}/{volume['name']}")
        if "emptyDir" in volume:
            return path
        source = volume.get("secret") or volume["projected"]
        files = self.api.secret(self.namespace, source["secretName"]) if "secret" in volume else self._account_files()
        for name, content in files.items():
            (path / ".new").write_text(content)
            (path / ".new").chmod(source["defaultMode"])
            (path / ".new").rename(path / name)
        return path if files else None

    def _account_files(self) -> dict[str, str]:
        path = f"{self.prefix}/serviceaccounts/{self.spec['serviceAccountName']}/token"
        request = {"spec": {"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": self.name}}}
        if not (status := self.api.call("POST", path, request, tolerate=(404,)).get("status")):
            return {}
        return {"token": status["token"], "namespace": self.namespace, "ca.crt": self.api.certificate.read_text()}

    def _report(self, phase: str, is_ready: bool = False) -> None:
        self.is_ready = is_ready
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        conditions = [{"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}]
        status = {"phase": phase, "podIP": self.ip, "podIPs": [{"ip": self.ip}], "conditions": conditions}
        # The UID makes the request fail if another pod has taken this name.
        patch = {"metadata": {"uid": self.uid}, "status": status}
        self.api.call("PATCH", f"{self.path}/status", patch, tolerate=(404, 409, 422))

    def _run_sandbox(self, mounts: dict[str, Path]) -> None:
        root = self._directory(f"{self.uid}/root")
        self.sandbox = Sandbox(root, mounts, self.spec["securityContext"], self.env, self.log)
        self.ip = self.sandbox.ip
        words = self.container.get("command", ["aikv"]) + self.container.get("args", [])
        command = [re.sub(r"\$\((\w+)\)", lambda name: self.env.get(name[1], name[0]), word) for word in words]

        self._report("Running")
        time.sleep(TICK_SECONDS)
        while not self.is_deleted():
            self.sandbox.start(command)
            self._supervise()
            if self.sandbox.process.returncode == 0 and self.spec["restartPolicy"] != "Always":
                self._report("Succeeded")
                break
            if not self.is_deleted():
                self._report("Running")
                self.restarts += 1
                time.sleep(RESTART_DELAY_SECONDS)
        self.sandbox.destroy()

    def _supervise(self) -> None:
        """Probes the container until it has exited."""
        due = {"startupProbe": 0.0} if "startupProbe" in self.container else {}
        failures: dict[str, int] = {}
        grace_seconds = self.spec["terminationGracePeriodSeconds"]
        while self.sandbox.is_running():
            if self.is_deleted():
                self._stop(grace_seconds if self.exists() else 0)
                self.stopped_uncleanly = self.is_ready and self.exists() and self.sandbox.process.returncode != 0
                return

            for kind in [kind for kind in due if due[kind] <= time.monotonic()]:
                probe = self.container[kind]
                due[kind] = time.monotonic() + probe["periodSeconds"]
                failures[kind] = 0 if self.passes(kind) else failures.get(kind, 0) + 1
                has_failed = failures[kind] >= probe["failureThreshold"]
                if kind == "readinessProbe":
                    is_ready = failures[kind] == 0 or self.is_ready and not has_failed
                    if is_ready != self.is_ready:
                        self._report("Running", is_ready)
                elif has_failed:
                    self._stop(probe.get("terminationGracePeriodSeconds", grace_seconds))
                elif kind == "startupProbe" and failures[kind] == 0:
                    due = {"readinessProbe": 0.0, "livenessProbe": 0.0}
            time.sleep(TICK_SECONDS)

    def _stop(self, grace_seconds: int) -> None:
        """Runs the preStop hook and sends SIGTERM, followed by SIGKILL when the grace period ends."""
        deadline = time.monotonic() + grace_seconds
        if grace_seconds and "lifecycle" in self.container:
            self._sync_volumes()
            with suppress(subprocess.TimeoutExpired):
                if hook := self.sandbox.start_hook(self.container["lifecycle"]["preStop"]["exec"]["command"]):
                    hook.wait(grace_seconds)
                self.sandbox.signal(signal.SIGTERM)
                self.sandbox.process.wait(deadline - time.monotonic())
        self.sandbox.signal(signal.SIGKILL)
        self.sandbox.process.wait(TIMEOUT_SECONDS)

    def passes(self, kind: str) -> bool:
        probe = self.container[kind]
        return self.responds(probe["httpGet"]["path"], probe["httpGet"]["port"], probe["timeoutSeconds"])

    def responds(self, path: str, port_name: str = "http", timeout: int = 5) -> bool:
        (port,) = (port["containerPort"] for port in self.container["ports"] if port["name"] == port_name)
        connection = http.client.HTTPConnection(self.ip, port, timeout=timeout)
        with suppress(OSError, http.client.HTTPException), closing(connection):
            connection.request("GET", path)
            return connection.getresponse().status == 200
        return False

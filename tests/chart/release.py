"""A Helm release in its own Kubernetes namespace, and the operations that an administrator performs on it."""

import json
from pathlib import Path

from cluster_dns import ClusterDns
from kubelet import Kubelet, Pod
from support import TIMEOUT_SECONDS, CommandError, Json, run, until

PROJECT = Path(__file__).resolve().parents[2]
CHART = PROJECT / "dist/helm/aikv"
RELEASE = "shop"
NAME = f"{RELEASE}-aikv"


class Release:
    def __init__(self, kubelet: Kubelet, dns: ClusterDns, namespace: str, groups: int) -> None:
        self.kubelet = kubelet
        self.dns = dns
        self.api = kubelet.api
        self.namespace = namespace
        self.groups = groups
        self.prefix = f"/api/v1/namespaces/{namespace}"
        self.set_path = f"/apis/apps/v1/namespaces/{namespace}/statefulsets/{NAME}"

        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.api.call("POST", "/api/v1/namespaces", {"metadata": {"name": namespace, "labels": labels}})
        files = {"tls.crt": self.api.certificate.read_text(), "tls.key": self.api.key.read_text()}
        self.create("secrets", "certificate", stringData=files)
        claim = {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Gi"}}}
        self.create("persistentvolumeclaims", "backups", spec=claim)

    def create(self, resource: str, name: str, **fields: Json) -> None:
        self.api.call("POST", f"{self.prefix}/{resource}", {"metadata": {"name": name}, **fields})

    def helm(self, verb: str, *arguments: object, values: Json | None = None) -> str:
        flags = [f"--namespace={self.namespace}", f"--timeout={TIMEOUT_SECONDS}s", *(["--values=-"] if values else [])]
        return run("helm", verb, RELEASE, *arguments, *flags, stdin=json.dumps(values))

    def install(self, values: Json, chart: Path = CHART) -> None:
        self.helm("install", chart, "--wait", values={"cluster": {"groups": self.groups}, **values})
        self.await_rollout()

    def start_upgrade(self, values: Json) -> str:
        """Changes the given values, keeps the others, and returns the chart's notes."""
        return self.helm("upgrade", CHART, "--reuse-values", values=values)

    def upgrade(self, values: Json) -> str:
        notes = self.start_upgrade(values)
        self.await_rollout()
        return notes

    def upgrade_error(self, *flags: str) -> str:
        try:
            self.helm("upgrade", CHART, *flags)
        except CommandError as error:
            return str(error)
        raise AssertionError(f"an upgrade with {flags} was accepted")

    def rollback(self) -> None:
        self.helm("rollback")
        self.await_rollout()

    def uninstall(self) -> None:
        self.helm("uninstall")
        until("all pods are gone", lambda: not self.pods())
        assert not [pod.name for pod in self.all_pods() if pod.stopped_uncleanly]

    def all_pods(self) -> list[Pod]:
        """Returns every server pod that the release has ever had."""
        pods = list(self.kubelet.pods.values())
        return [pod for pod in pods if pod.namespace == self.namespace and pod.container["name"] == "aikv"]

    def pods(self) -> dict[int, Pod]:
        return {pod.ordinal: pod for pod in self.all_pods() if pod.exists()}

    def await_rollout(self) -> None:
        wanted = self.api.find(self.set_path)
        count = wanted["spec"]["replicas"]

        def is_complete() -> bool:
            status = self.api.stateful_sets.objects.get(wanted["metadata"]["uid"], wanted)["status"]
            pods = self.pods().values()
            return (
                status.get("observedGeneration", 0) >= wanted["metadata"]["generation"]
                and status.get("updatedReplicas", 0) == status.get("readyReplicas", 0) == len(pods) == count
                and all(pod.is_ready and not pod.is_deleted() for pod in pods)
            )

        until("the rollout is complete", is_complete)

    def await_full_replication(self) -> None:
        """Waits until the cluster's members are exactly the pods, and any one of them could stop."""
        self.await_rollout()
        count = len(self.pods())
        fields = {f"cluster_known_nodes:{count}", f"aidb_cluster_nodes_ready:{count}", "aidb_cluster_copies_missing:0"}
        for pod in self.pods().values():
            until(f"{pod.name} reports {fields}", lambda pod: fields <= set(on_node(pod, "CLUSTER INFO")), pod)
            until(f"{pod.name} may stop", pod.responds, "/stopz")

    def endpoints(self, port_name: str | None = None) -> list[tuple[str, int]]:
        """Returns the addresses to which the Service routes clients."""
        return [
            (endpoint["addresses"][0], port["port"])
            for item in self.api.slices(self.namespace, NAME)
            for port in item["ports"] or []
            for endpoint in item["endpoints"] or []
            if endpoint["conditions"]["ready"] and port_name in (None, port["name"])
        ]

    def secret(self) -> dict[str, str]:
        return self.api.secret(self.namespace, NAME)

    def edit_secret(self, entries: dict[str, str]) -> None:
        self.api.call("PATCH", f"{self.prefix}/secrets/{NAME}", {"stringData": entries})

    def evict(self, ordinal: int) -> None:
        """Deletes a pod as soon as the disruption budget allows it."""
        pod = self.pods()[ordinal]
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name}}
        until("the eviction is allowed", self.api.call, "POST", f"{pod.path}/eviction", eviction, (429,))
        until(f"{pod.name} is gone", lambda: not pod.exists())

    def delete_claim(self, ordinal: int) -> None:
        self.api.call("DELETE", f"{self.prefix}/persistentvolumeclaims/data-{NAME}-{ordinal}")

    def lose_volume(self, ordinal: int) -> None:
        """Destroys a pod and its volume without warning, and waits for the replacement."""
        pod = self.pods()[ordinal]
        self.delete_claim(ordinal)
        pod.force_delete()
        until(f"{pod.name} is gone", lambda: not pod.exists())
        self.await_rollout()


def on_node(pod: Pod, command: str) -> list[str]:
    """Runs redis-cli in a cluster pod, and returns the words of the reply or the error."""
    script = 'REDISCLI_AUTH=$(</etc/aikv/secrets/password) redis-cli -p "$NODE_PORT" "$@" 2>&1 || true'
    return pod.sandbox.execute("bash", "-c", script, "-", *command.split()).split()


def replies_with(pod: Pod, command: str, word: str) -> bool:
    return word in on_node(pod, command)


def node_id(pod: Pod) -> str:
    return until("the node reports its ID", lambda: [word for word in on_node(pod, "CLUSTER MYID") if len(word) == 40])[
        0
    ]

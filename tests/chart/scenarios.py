"""The life of a release of the chart, beside a client that must lose no acknowledged write.

    python3 tests/chart/scenarios.py DIRECTORY_OF_THE_PROGRAMS [GROUPS]

It needs root, helm, ip, curl, openssl, redis-cli and PyYAML. All servers listen in a network namespace of the test.
"""

import os
import random
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from pods import GATEWAY, Cluster, render, run, until


def encode(*words):
    return (f"*{len(words)}\r\n" + "".join(f"${len(str(word))}\r\n{word}\r\n" for word in words)).encode()


class Client:
    """Connects through the service, and follows redirections."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.stream = None

    def _connect(self, pod):
        service = self.cluster.objects["Service", self.cluster.name]["spec"]["ports"][0]
        connection = socket.create_connection((pod.ip, service["port"]), timeout=3)
        if service["name"] == "tls":
            tls = ssl.create_default_context(cafile=self.cluster.dir / "account/ca.crt")
            connection = tls.wrap_socket(connection, server_hostname=GATEWAY)
        self.stream = connection.makefile("rwb")
        self._exchange("AUTH", self.cluster.secrets[self.cluster.name]["password"].decode())

    def _exchange(self, *words):
        self.stream.write(encode(*words))
        self.stream.flush()
        line = self.stream.readline().decode().rstrip()
        if line.startswith("$") and line != "$-1":
            return self.stream.readline().decode().rstrip()
        return line

    def ask(self, *words):
        """Returns the reply, or None after an error."""
        try:
            pods = list(self.cluster.pods.values())
            if self.stream is None:
                self._connect(random.choice([pod for pod in pods if pod.is_ready()]))
            reply = self._exchange(*words)
            if reply.startswith("-MOVED"):
                self._connect([pod for pod in pods if f" {pod.name}." in reply][0])
                reply = self._exchange(*words)
        except (OSError, IndexError):
            reply = ""
        if reply and not reply.startswith("-"):
            return reply
        self.stream = None
        return None


class Writer:
    """Writes new keys all the time."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.acknowledged = []
        self.longest_pause = 0.0
        self.is_running = True
        self.thread = threading.Thread(target=self._write, daemon=True)
        self.thread.start()

    def _write(self):
        client = Client(self.cluster)
        key = 0
        last = time.monotonic()
        while self.is_running:
            key += 1
            if client.ask("SET", key, key) == "+OK":
                self.acknowledged.append(key)
                self.longest_pause = max(self.longest_pause, time.monotonic() - last)
                last = time.monotonic()
            time.sleep(0.05)

    def check(self):
        count = len(self.acknowledged)
        if self.is_running:
            until("more writes are acknowledged", lambda: len(self.acknowledged) > count + 10)
        client = Client(self.cluster)
        lost = [key for key in self.acknowledged[:count] if until("a read succeeds", lambda: client.ask("GET", key)) != str(key)]
        assert not lost, f"acknowledged writes are lost: {lost}"

    def stop(self):
        self.is_running = False
        self.thread.join()


def at_node(pod, *words):
    return run(*pod.inside("bash", "-c", 'REDISCLI_AUTH=$(</etc/aikv/secrets/password) redis-cli -p "$NODE_PORT" "$@"', "-", *words))


def await_whole(cluster):
    """Waits until the cluster has the pods as its nodes, and no others."""
    count = len(cluster.pods)
    fields = [f"cluster_known_nodes:{count}", f"aidb_cluster_nodes_ready:{count}", "aidb_cluster_copies_missing:0"]
    for pod in cluster.pods.values():
        until(f"{pod.name} has {fields}", lambda: pod.is_ready() and set(fields) <= set(at_node(pod, "CLUSTER", "INFO").split()))
        until(f"{pod.name} may stop", lambda: pod.answers("/stopz"))


def refusal(values):
    try:
        render(values)
    except subprocess.CalledProcessError as error:
        return error.stderr
    return ""


def odd_values(name):
    def pod(values):
        return render(values)["StatefulSet", name]["spec"]["template"]["spec"]

    assert "backups.target" in refusal({"backups": {"target": "/backups2", "claimName": "backups"}})
    assert "tls.secretName" in refusal({"tls": {"clientCertificates": True}})
    assert "0.2.0" in refusal({"image": {"tag": "0.1.1"}})
    assert "pullSecrets" in refusal({"image": {"pullSecrets": ["registry"]}})
    assert "cluster.nodes=3" in refusal({"cluster": {"nodes": 5, "recoverAt": 0}})
    assert "quotes" in refusal({"settings": {"data-umask": 0o77}})
    assert "--data-umask=077" in pod({"settings": {"data-umask": "077"}})["containers"][0]["args"]

    # Kubernetes refuses a request above the limit.
    assert "memory" not in pod({"resources": {"limits": {"memory": "256Mi"}}})["containers"][0]["resources"]["requests"]
    assert "runAsUser" not in pod({"podSecurityContext": {"runAsUser": None}})["securityContext"]

    rules = render({"tls": {"secretName": "certificate"}})["NetworkPolicy", name]["spec"]["ingress"]
    assert [port["port"] for rule in rules if "from" not in rule for port in rule["ports"]] == [6380, 9121]
    print("ok: odd values", flush=True)


def life_of_a_cluster(cluster, groups):
    def upgrade(nodes, recover_at=-1, **more):
        backups = {"target": "/backups/cluster", "claimName": "backups"}
        cluster.apply({"cluster": {"nodes": nodes, "groups": groups, "recoverAt": recover_at}, "backups": backups, "zones": True, **more})

    def passed(scenario):
        await_whole(cluster)
        writer.check()
        print(f"ok: {scenario}; {len(writer.acknowledged)} writes, the longest pause {writer.longest_pause:.1f} s", flush=True)
        writer.longest_pause = 0.0

    upgrade(3)
    writer = Writer(cluster)
    passed("install")
    if os.path.exists("/proc/net/if_inet6"):
        run(*cluster.pods[0].inside("curl", "--fail", "http://[::1]:9121/healthz"))

    changed = {"settings": {"timeout": 3600000, "lazyfree-lazy-expire": True}}
    upgrade(3, **changed)
    assert all(at_node(pod, "CONFIG", "GET", "timeout").split() == ["timeout", "3600000"] for pod in cluster.pods.values())
    passed("roll")

    upgrade(5, **changed)
    passed("grow from three to five")
    names = {ordinal: at_node(pod, "CLUSTER", "MYID") for ordinal, pod in cluster.pods.items()}

    upgrade(3, **changed)
    passed("shrink")

    upgrade(5, **changed)
    passed("grow again, on the old volumes")
    assert [at_node(pod, "CLUSTER", "MYID") == names[ordinal] for ordinal, pod in cluster.pods.items()] == [True] * 3 + [False] * 2

    # The next pod is deleted as soon as the disruption budget allows it.
    cluster.lose(0)
    cluster.create(0)
    cluster.await_ready()
    cluster.delete([1])
    cluster.create(1)
    passed("lose a volume")

    # The recovery below has to prefer its survivor to this older backup.
    until("a backup is made", lambda: Client(cluster).ask("BACKUP") == "+OK")
    assert "sound" in run(*cluster.pods[1].inside("aidb", "backup", "verify", "/backups/cluster"))
    upgrade(3, **changed)
    passed("shrink again")

    # The survivor has all writes once it may stop.
    writer.stop()
    await_whole(cluster)
    cluster.scale_to_zero()
    for lost in [0, 2]:
        cluster.delete_claim(lost)
    upgrade(3, recover_at=1)
    passed("recover from one survivor")

    cluster.uninstall()
    print("ok: uninstall", flush=True)


def life_of_a_server(cluster):
    values = {"mode": "server", "tls": {"secretName": "certificate"}, "backups": {"target": "/backups/server", "claimName": "backups"}}
    cluster.apply(values)
    writer = Writer(cluster)
    writer.check()
    writer.stop()
    until("a backup is made", lambda: Client(cluster).ask("BACKUP") == "+OK")

    cluster.lose(0)
    cluster.apply(values)
    writer.check()
    cluster.uninstall()
    print("ok: one server with TLS restores itself", flush=True)


def main():
    if "IN_NAMESPACES" not in os.environ:
        os.execvpe("unshare", ["unshare", "--net", "--mount", sys.executable, *sys.argv], {**os.environ, "IN_NAMESPACES": "1"})

    with tempfile.TemporaryDirectory() as directory, ThreadPoolExecutor(16) as starter:
        cluster = Cluster(directory, sys.argv[1], starter)
        try:
            odd_values(cluster.name)
            life_of_a_cluster(cluster, int(sys.argv[2]) if len(sys.argv) > 2 else 1)
            cluster.delete_claim(0)
            life_of_a_server(cluster)
        except BaseException:
            for log in sorted(cluster.dir.glob("*.log")):
                print(f"--- {log.name}", *log.read_text().splitlines()[-25:], sep="\n")
            raise
        finally:
            for pod in cluster.pods.values():
                pod.kill()


if __name__ == "__main__":
    main()

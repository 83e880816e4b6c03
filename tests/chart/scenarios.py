"""What operators do to a release, including their mistakes. Each scenario starts with an empty namespace."""

import os
import signal
from pathlib import Path

from release import CHART, NAME, PROJECT, Release, node_id, replies_with
from rendering import render
from support import TIMEOUT_SECONDS, run, until
from workload import Client, Writer

COMMIT_0_2_0 = "61e8412"
BACKUPS = {"target": "/backups/shop", "claimName": "backups"}
TLS = {"secretName": "certificate"}


def check_cluster(writer: Writer, step: str) -> None:
    writer.release.await_full_replication()
    writer.check(step)


def back_up(release: Release) -> None:
    until("a backup succeeds", Client(release, timeout=60).send, "BACKUP")


def scaling(release: Release) -> None:
    release.install({"zones": True})
    writer = Writer(release)
    check_cluster(writer, "install")
    for ordinal, pod in release.pods().items():
        until(f"{pod.name} has its zone", replies_with, pod, "CONFIG GET availability-zone", f"zone-{ordinal}")
        if os.path.exists("/proc/net/if_inet6"):
            pod.sandbox.execute("curl", "--fail", "http://[::1]:9121/healthz")

    # The worst case for a new pod is that its peers cached its name as missing just before it started.
    peers = [pod.ip for pod in release.pods().values()]
    host = f"{NAME}-3.{NAME}-nodes.{release.namespace}.svc"
    release.dns.cache_as_missing(peers, host, TIMEOUT_SECONDS)
    # Add only one pod, because a second new one could relay its clients.
    release.start_upgrade({"cluster": {"nodes": 4}})
    new = until("the new pod exists", lambda: release.pods().get(3))
    until("the new pod has started", lambda: new.ip and new.passes("startupProbe"))
    release.dns.cache_as_missing(peers, host)
    until("the new pod is ready", lambda: new.is_ready)
    client = Client(release, timeout=30)
    # A single error could be due to an election.
    replies = (client.send_to((new.ip, 6379), "GET 1") for _ in range(2))
    assert not all("LOADING" in reply and new.passes("readinessProbe") for reply in replies), "ready but not serving"
    check_cluster(writer, "scale up to four nodes")
    ids = [node_id(release.pods()[ordinal]) for ordinal in range(4)]

    release.rollback()
    check_cluster(writer, "scale down by rolling back")

    release.upgrade({"cluster": {"nodes": 5}})
    check_cluster(writer, "scale up to five nodes, one on its old volume")
    assert [ordinal for ordinal in range(4) if node_id(release.pods()[ordinal]) == ids[ordinal]] == [0, 1, 2]

    release.lose_volume(0)
    release.evict(1)
    check_cluster(writer, "lose a volume and evict the next pod")

    release.upgrade({"cluster": {"nodes": 3}})
    check_cluster(writer, "scale down again")
    writer.stop()


def recovery(release: Release) -> None:
    release.install({"backups": BACKUPS, "zones": True})
    writer = Writer(release)
    check_cluster(writer, "install")

    # Recovery must prefer the survivor's data to this older backup.
    back_up(release)
    release.pods()[1].sandbox.execute("aidb", "backup", "verify", BACKUPS["target"])
    writer.check("back up")
    writer.stop()
    release.await_full_replication()

    release.api.call("PATCH", f"{release.set_path}/scale", {"spec": {"replicas": 0}})
    release.await_rollout()
    release.delete_claim(0)
    release.delete_claim(2)
    release.upgrade({"cluster": {"recoverAt": 1}})
    check_cluster(writer, "recover from one survivor")


def enabling_tls(release: Release) -> None:
    release.install({})
    writer = Writer(release)
    check_cluster(writer, "install")

    plaintext_only = {pod.ip for pod in release.pods().values()}
    settings = {"timeout": 3600000, "lazyfree-lazy-expire": True}
    release.start_upgrade({"tls": {**TLS, "allowPlaintext": True}, "settings": settings})
    endpoints = until("the TLS port has an endpoint", release.endpoints, "tls")
    assert plaintext_only.isdisjoint(ip for ip, _ in endpoints), "TLS clients are routed to a pod without TLS"
    check_cluster(writer, "enable TLS in a rolling restart")
    for pod in release.pods().values():
        until(f"{pod.name} has the new setting", replies_with, pod, "CONFIG GET timeout", "3600000")

    release.upgrade({"tls": {"allowPlaintext": False}})
    until("the plaintext port has no endpoints", lambda: not release.endpoints("redis"))
    check_cluster(writer, "close the plaintext port")
    writer.stop()


def restricted_user(release: Release) -> None:
    release.install({"cluster": {"groups": release.groups, "nodes": 5}})
    writer = Writer(release)
    check_cluster(writer, "install")
    pods = release.pods()
    as_admin = "--user admin --pass sesame"
    until("the admin user exists", replies_with, pods[0], "ACL SETUSER admin on >sesame +@all", "OK")
    until("default is restricted", replies_with, pods[0], f"{as_admin} ACL SETUSER default -@dangerous", "OK")

    departed = node_id(pods[4])
    release.upgrade({"cluster": {"nodes": 4}})
    assert "cannot leave the cluster: NOPERM" in pods[4].log.read_text()
    until("the node is removed", replies_with, pods[0], f"{as_admin} CLUSTER FORGET {departed}", "OK")
    check_cluster(writer, "scale down without permission")

    release.edit_secret({"admin-user": "admin", "admin-password": "sesame"})
    release.upgrade({"cluster": {"nodes": 3}})
    check_cluster(writer, "scale down as the admin user")
    writer.stop()


def hung_pod(release: Release) -> None:
    release.install({})
    writer = Writer(release)
    check_cluster(writer, "install")
    pod = release.pods()[0]
    restarts = pod.restarts
    pod.sandbox.signal(signal.SIGSTOP)
    until("the hung container is restarted", lambda: pod.restarts > restarts)
    check_cluster(writer, "restart after a failed liveness probe")
    writer.stop()


def forgotten_values(release: Release) -> None:
    # The pods stay pending, because their Secret does not exist.
    release.helm("install", CHART, "--set=cluster.groups=32,existingSecret=own")
    assert "cluster.groups cannot change from 32 to 1" in release.upgrade_error("--set=settings.timeout=1")
    assert "existingSecret was own" in release.upgrade_error("--set=cluster.groups=32")
    assert "mode cannot change" in release.upgrade_error("--reuse-values", "--set=mode=server")
    assert release.api.find(release.set_path)["metadata"]["generation"] == 1


def platform_values(release: Release) -> None:
    release.api.call("POST", "/apis/scheduling.k8s.io/v1/priorityclasses", {"metadata": {"name": "high"}, "value": 9})
    terms = {"nodeSelectorTerms": [{"matchExpressions": [{"key": "spot", "operator": "DoesNotExist"}]}]}
    values = {
        "mode": "server",
        "podLabels": {"team": "shop"},
        "priorityClassName": "high",
        "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms}},
        "service": {"type": "NodePort", "nodePort": 30079, "annotations": {"owner": "shop"}},
        "extraEnv": [{"name": "AWS_CA_BUNDLE", "value": "/etc/s3/tls.crt"}],
        "extraVolumes": [{"name": "s3", "secret": TLS}],
        "extraVolumeMounts": [{"name": "s3", "mountPath": "/etc/s3"}],
    }
    release.install(values)
    pod = release.pods()[0]
    assert pod.metadata["labels"]["team"] == "shop"
    assert pod.spec["priority"] == 9
    assert pod.spec["affinity"] == values["affinity"]
    assert "BEGIN CERTIFICATE" in pod.sandbox.execute("bash", "-c", 'cat "$AWS_CA_BUNDLE"')
    service = release.api.find(f"{release.prefix}/services/{NAME}")
    assert service["metadata"]["annotations"]["owner"] == "shop"
    assert service["spec"]["ports"][0]["nodePort"] == 30079

    # Argo CD runs the hook again on every sync.
    secret = release.secret()
    objects = render(values, f"--namespace={release.namespace}")
    for kind in ["ServiceAccount", "Role", "RoleBinding", "Job"]:
        hook = objects[kind, f"{NAME}-secret"]
        group = "api/v1" if hook["apiVersion"] == "v1" else f"apis/{hook['apiVersion']}"
        path = f"/{group}/namespaces/{release.namespace}/{kind.lower()}s"
        release.api.call("POST", path, hook)
    until("the Job succeeds", lambda: release.api.find(f"{path}/{NAME}-secret")["status"].get("succeeded"))
    assert release.secret() == secret


def roll_back_broken_upgrade(writer: Writer) -> None:
    release = writer.release
    old = release.pods()[0]
    release.start_upgrade({"settings": {"misspelled": 1}})
    until("the new pod crashes", lambda: any(pod is not old and pod.restarts for pod in release.pods().values()))
    release.edit_secret({"password": "rotated"})
    release.rollback()
    assert release.secret()["password"] == "rotated"
    writer.check("roll back a broken upgrade and keep the new password")


def standalone(release: Release) -> None:
    values = {"mode": "server", "tls": TLS, "backups": BACKUPS}
    release.install(values)
    writer = Writer(release)
    writer.check("install with TLS")
    writer.stop()
    roll_back_broken_upgrade(writer)

    back_up(release)
    release.lose_volume(0)
    writer.check("restore a lost volume from the backup")

    release.uninstall()
    release.install(values)
    assert release.secret()["password"] == "rotated"
    writer.check("reinstall")


def chart_0_2_0(release: Release) -> Path:
    directory = release.api.dir / release.namespace
    directory.mkdir()
    archive = directory / "dist.tar"
    run("git", "-C", PROJECT, "archive", f"--output={archive}", COMMIT_0_2_0, "dist")
    run("tar", "-xf", archive, "-C", directory)
    return directory / "dist/helm/aikv"


def cluster_upgrade(release: Release) -> None:
    release.install({"tls": TLS, "zones": True}, chart_0_2_0(release))
    secret = release.secret()
    writer = Writer(release)
    check_cluster(writer, "install chart 0.2.0")

    release.start_upgrade({"settings": {"compatible-with": "0.5.0"}})
    (port,) = release.api.find(f"{release.prefix}/services/{NAME}")["spec"]["ports"]
    assert port["targetPort"] == 6380, "the old pods do not name their TLS port"
    check_cluster(writer, "upgrade")

    release.rollback()
    check_cluster(writer, "roll back to chart 0.2.0")
    assert release.secret() == secret
    writer.stop()


def standalone_upgrade(release: Release) -> None:
    release.install({"mode": "server"}, chart_0_2_0(release))
    secret = release.secret()
    writer = Writer(release)
    writer.check("install chart 0.2.0")

    release.upgrade({"settings": {"compatible-with": "0.5.0"}})
    writer.check("upgrade")
    release.rollback()
    writer.check("roll back to chart 0.2.0")
    writer.stop()

    assert "removes compatible-with" not in release.upgrade({"settings": {"compatible-with": "0.5.0"}})
    notes = release.helm("upgrade", CHART, values={"mode": "server"})
    assert "too new to downgrade to 0.5.0" in notes
    release.await_rollout()

    # Follow the advice in the chart's notes.
    assert "--cascade=orphan" in notes
    pods = release.pods()
    release.api.call("DELETE", release.set_path, {"propagationPolicy": "Orphan"})
    until("the StatefulSet is gone", lambda: not release.api.find(release.set_path))
    assert "WARNING" not in release.upgrade({"existingSecret": NAME} if "existingSecret" in notes else {})
    assert release.pods() == pods, "switching the policy restarted the pod"
    assert release.secret() == secret
    roll_back_broken_upgrade(writer)


SCENARIOS = {
    scenario.__name__.replace("_", "-"): scenario
    for scenario in [
        scaling,
        recovery,
        enabling_tls,
        restricted_user,
        hung_pod,
        forgotten_values,
        platform_values,
        standalone,
        cluster_upgrade,
        standalone_upgrade,
    ]
}

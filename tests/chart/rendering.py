"""Checks the chart's output without cluster access, which is how Argo CD renders it."""

import json

import yaml
from release import CHART, NAME, RELEASE
from support import CommandError, Json, run


def render(values: Json, *flags: str) -> dict[tuple[str, str], Json]:
    """Returns the chart's objects by kind and name."""
    text = run("helm", "template", RELEASE, CHART, "--values=-", *flags, stdin=json.dumps(values))
    return {(item["kind"], item["metadata"]["name"]): item for item in yaml.safe_load_all(text) if item}


def pod_spec(values: Json) -> Json:
    return dict(render(values)["StatefulSet", NAME]["spec"]["template"]["spec"])


def error_for(values: Json) -> str:
    try:
        render(values)
    except CommandError as error:
        return str(error)
    return ""


def check_rendering() -> None:
    assert render({}) == render({}), "rendering is not deterministic"

    assert "backups.target" in error_for({"backups": {"target": "/backups2", "claimName": "backups"}})
    assert "tls.secretName" in error_for({"tls": {"clientCertificates": True}})
    assert "0.2.0" in error_for({"image": {"tag": "0.1.1"}})
    assert "pullSecrets" in error_for({"image": {"pullSecrets": ["registry"]}})
    assert "cluster.nodes=3" in error_for({"cluster": {"nodes": 5, "recoverAt": 0}})
    assert "mode=server" in error_for({"podManagementPolicy": "OrderedReady"})
    assert "podLabels" in error_for({"podLabels": {"app.kubernetes.io/name": "other"}})
    assert "quotes" in error_for({"settings": {"data-umask": 0o77}})
    assert "--data-umask=077" in pod_spec({"settings": {"data-umask": "077"}})["containers"][0]["args"]

    # Kubernetes rejects a request above the limit.
    (container,) = pod_spec({"resources": {"limits": {"memory": "256Mi"}}})["containers"]
    assert "memory" not in container["resources"]["requests"]
    assert "runAsUser" not in pod_spec({"podSecurityContext": {"runAsUser": None}})["securityContext"]

    source = {"configMapRef": {"name": "proxy"}}
    (container,) = pod_spec({"backups": {"secretName": "s3"}, "extraEnvFrom": [source]})["containers"]
    assert container["envFrom"] == [{"secretRef": {"name": "s3"}}, source]
    assert "ClusterRole" not in [kind for kind, _ in render({"zones": True}, "--kube-version=1.35.0")]

    rules = render({"tls": {"secretName": "certificate"}})["NetworkPolicy", NAME]["spec"]["ingress"]
    assert [port["port"] for rule in rules if "from" not in rule for port in rule["ports"]] == [6380, 9121]
    print("ok: rendering")

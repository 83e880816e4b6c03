"""Runs the StatefulSet of a rendered chart as Kubernetes would: volumes, names, probes, hooks and restarts.

Each pod has its own network and a read-only root. The caller is root, in a network namespace and a mount namespace of its own.
"""

import base64
import http.server
import itertools
import json
import os
import re
import shutil
import signal
import ssl
import subprocess
import threading
import time
import urllib.request
from pathlib import Path

import yaml

CHART = Path(__file__).parent / "../../dist/helm/aikv"
RELEASE, NAMESPACE, TOKEN = "shop", "data", "token-of-the-account"
# The test and the API are at this address.
GATEWAY = "10.0.0.1"
ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"
# Only a failing test waits this long.
PATIENCE_SECONDS = 120
# As in dist/Dockerfile.
IMAGE_ENV = {"PATH": "/opt/bin:/usr/bin:/bin", "AIKV_DEFAULT_DIR": "/data", "AIKV_DEFAULT_BIND": "0.0.0.0"}

# Makes the root $1 from pairs of a directory and its place. It holds the namespaces until its input ends.
BOOT = """
root=$1; shift
mount -t tmpfs none "$root"
cd "$root"
mkdir -p usr dev proc etc run var tmp
ln -s /run var/run
ln -s usr/bin usr/lib usr/lib64 .
for dir in usr dev proc; do mount --rbind "/$dir" "$dir"; done
cp /etc/ld.so.cache etc
while [ $# -gt 0 ]; do
    place=${2/#\\/var\\/run/\\/run}
    if [ -d "$1" ]; then mkdir -p ".$place"; else touch ".$place"; fi
    mount --bind "$1" ".$place"
    shift 2
done
mount -o remount,ro,bind "$root"
ip link set lo up
echo ready
exec cat
"""


def run(*command, **options):
    return subprocess.run([str(word) for word in command], check=True, capture_output=True, text=True, **options).stdout


def until(what, holds):
    """Returns the first true result of `holds`."""
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not (result := holds()):
        assert time.monotonic() < deadline, f"not in time: {what}"
        time.sleep(0.2)
    return result


def render(values):
    """Returns the objects of the chart by their kind and name."""
    text = run("helm", "template", RELEASE, CHART, "--namespace", NAMESPACE, "--values", "-", input=json.dumps(values))
    return {(item["kind"], item["metadata"]["name"]): item for item in yaml.safe_load_all(text) if item}


class Pod:
    """One pod, from its creation to its deletion. Its container starts again whenever it ends."""

    addresses = (f"10.0.0.{number}" for number in itertools.count(10))

    def __init__(self, cluster, ordinal):
        self.cluster = cluster
        self.template = cluster.set["spec"]["template"]
        self.container = self.template["spec"]["containers"][0]
        self.name = f"{cluster.name}-{ordinal}"
        self.ip = next(Pod.addresses)
        self.dir = cluster.make_dir(f"pods/{self.ip}")
        self.env = self._environment()
        self.is_deleted = False
        self.exits = []
        self._boot()
        self.process = self._start()
        self.restarter = threading.Thread(target=self._keep_running, daemon=True)
        self.restarter.start()

    def _environment(self):
        fields = {"metadata.name": self.name, "metadata.labels['topology.kubernetes.io/zone']": f"zone-{int(self.name[-1]) % 3}"}
        env = {**IMAGE_ENV, "KUBERNETES_SERVICE_HOST": GATEWAY, "KUBERNETES_SERVICE_PORT": "443"}
        for entry in self.container["env"]:
            env[entry["name"]] = entry["value"] if "value" in entry else fields[entry["valueFrom"]["fieldRef"]["fieldPath"]]
        return env

    def _volume(self, name):
        volume = next((volume for volume in self.template["spec"]["volumes"] if volume["name"] == name), None)
        if volume is None:
            return self.cluster.make_dir(f"claims/{name}-{self.name}")
        if "persistentVolumeClaim" in volume:
            return self.cluster.make_dir("claims/" + volume["persistentVolumeClaim"]["claimName"])

        path = self.cluster.make_dir(f"pods/{self.ip}/{name}")
        if "secret" in volume:
            for key, content in self.cluster.secrets[volume["secret"]["secretName"]].items():
                (path / key).write_bytes(content)
                os.chown(path / key, 0, self.template["spec"]["securityContext"]["fsGroup"])
                os.chmod(path / key, volume["secret"]["defaultMode"])
        return path

    def _boot(self):
        mounts = [(self.cluster.dir / "programs", "/opt/bin"), (self.cluster.dir / "hosts", "/etc/hosts")]
        if self.template["spec"]["automountServiceAccountToken"]:
            mounts.append((self.cluster.dir / "account", ACCOUNT))
        mounts += [(self._volume(mount["name"]), mount["mountPath"]) for mount in self.container["volumeMounts"]]

        (self.dir / "root").mkdir()
        command = ["unshare", "--net", "--mount", "bash", "-ec", BOOT, "boot", self.dir / "root", *itertools.chain(*mounts)]
        self.holder = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self.holder.stdout.readline() == b"ready\n"

        card = "pod" + self.ip.rsplit(".", 1)[1]
        run("ip", "link", "add", card, "type", "veth", "peer", "eth0", "netns", self.holder.pid)
        run("ip", "link", "set", card, "master", "lan", "up")
        run("nsenter", "--target", self.holder.pid, "--net", "sh", "-ec", f"ip addr add {self.ip}/24 dev eth0; ip link set eth0 up")

    def inside(self, *command):
        """Returns the command line that runs `command` in the container."""
        security = self.template["spec"]["securityContext"]
        user = [f"--reuid={security['runAsUser']}", f"--regid={security['fsGroup']}", "--clear-groups", "--pdeathsig=KILL"]
        variables = [f"{name}={value}" for name, value in self.env.items()]
        enter = ["nsenter", "--target", str(self.holder.pid), "--net", "--mount", "chroot", str(self.dir / "root")]
        return [*enter, "/usr/bin/setpriv", *user, "/usr/bin/env", "-i", "--chdir=/data", *variables, *command]

    def _spawn(self, command):
        with open(self.cluster.dir / f"{self.name}.log", "ab") as log:
            return subprocess.Popen(self.inside(*command), stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def _start(self):
        arguments = [re.sub(r"\$\((\w+)\)", lambda name: self.env[name[1]], word) for word in self.container["args"]]
        command = self.container.get("command", ["aikv"])
        return self.cluster.starter.submit(self._spawn, [*command, *arguments]).result()

    def _keep_running(self):
        while True:
            self.exits.append(self.process.wait())
            time.sleep(1)
            if self.is_deleted:
                return
            self.process = self._start()

    def answers(self, path, port=9121):
        try:
            return urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{self.ip}:{port}{path}", timeout=5).read()
        except OSError:
            return None

    def passes(self, probe):
        asked = self.container[probe]["httpGet"]
        port = next(port["containerPort"] for port in self.container["ports"] if port["name"] == asked["port"])
        return self.answers(asked["path"], port) is not None

    def is_ready(self):
        return not self.is_deleted and all(self.passes(probe) for probe in ["startupProbe", "livenessProbe", "readinessProbe"])

    def delete(self):
        """Runs the hook, and then stops the container."""
        self.is_deleted = True
        hook = self._spawn(self.container["lifecycle"]["preStop"]["exec"]["command"])
        until(f"the hook of {self.name} ends", lambda: hook.poll() is not None or self.process.poll() is not None)
        hook.kill()
        hook.wait()
        self.process.send_signal(signal.SIGTERM)
        assert self.process.wait(PATIENCE_SECONDS) == 0, f"{self.name} stops in order"
        self.kill()

    def kill(self):
        """Ends the pod as the loss of its machine does."""
        self.is_deleted = True
        self.process.kill()
        self.restarter.join()
        self.holder.stdin.close()
        self.holder.wait()


class Cluster:
    """One release of the chart, with its API, its names and its claims."""

    def __init__(self, directory, programs, starter):
        self.dir = Path(directory)
        # A container dies with the thread that has started it, so one that lasts starts all.
        self.starter = starter
        self.pods = {}
        self.secrets = {}
        self.objects = {}
        self.name = f"{RELEASE}-aikv"
        self.dir.chmod(0o755)
        for program in ["aikv", "aidb"]:
            shutil.copy(Path(programs) / program, self.make_dir("programs"))

        run("sh", "-ec", f"ip link set lo up; ip link add lan type bridge; ip addr add {GATEWAY}/24 dev lan; ip link set lan up")
        (self.dir / "hosts").touch()
        self._serve_api()

    @property
    def set(self):
        return self.objects.get(("StatefulSet", self.name))

    def make_dir(self, name):
        path = self.dir / name
        if not path.exists():
            path.mkdir(parents=True)
            os.chown(path, 0, 999)
            path.chmod(0o2775)
        return path

    def _serve_api(self):
        account = self.make_dir("account")
        key = self.dir / "api.key"
        subject = ["-subj", "/CN=api", "-addext", f"subjectAltName=IP:{GATEWAY}"]
        run("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", 2, *subject, "-keyout", key, "-out", account / "ca.crt")
        (account / "token").write_text(TOKEN)
        (account / "namespace").write_text(NAMESPACE)
        self.secrets["certificate"] = {"tls.crt": (account / "ca.crt").read_bytes(), "tls.key": key.read_bytes()}
        cluster = self

        class Api(http.server.BaseHTTPRequestHandler):
            def do_GET(self):
                status, body = cluster._answer(self.path, self.headers["Authorization"])
                self.send_response(status)
                self.send_header("Content-Length", str(len(body)))
                self.end_headers()
                self.wfile.write(body.encode())

            def log_message(self, *_):
                pass

        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(account / "ca.crt", key)
        server = http.server.ThreadingHTTPServer((GATEWAY, 443), Api)
        server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()

    def _answer(self, path, authorization):
        """Answers what the chart's role allows."""
        role = self.objects.get(("Role", self.name))
        if role is None or authorization != f"Bearer {TOKEN}":
            return 403, "{}"
        rule = role["rules"][0]
        resource, part = rule["resources"][0].split("/")
        if path != f"/apis/{rule['apiGroups'][0]}/v1/namespaces/{NAMESPACE}/{resource}/{rule['resourceNames'][0]}/{part}":
            return 403, "{}"
        scale = {"kind": "Scale", "spec": {"replicas": self.set["spec"]["replicas"]}, "status": {"replicas": len(self.pods)}}
        return 200, json.dumps(scale, indent=2)

    def _publish_names(self):
        domain = f"{self.name}-nodes.{NAMESPACE}.svc"
        lines = ["127.0.0.1 localhost", *(f"{pod.ip} {pod.name}.{domain}" for pod in list(self.pods.values()))]
        with open(self.dir / "hosts", "r+") as hosts:
            hosts.write("\n".join(lines).ljust(4095) + "\n")

    def create(self, ordinal):
        self.pods[ordinal] = Pod(self, ordinal)
        self._publish_names()

    def delete(self, ordinals):
        """Deletes pods at the same time."""
        for deleted in [self.starter.submit(self.pods[ordinal].delete) for ordinal in ordinals]:
            deleted.result()
        for ordinal in ordinals:
            del self.pods[ordinal]
        self._publish_names()

    def scale_to_zero(self):
        self.set["spec"]["replicas"] = 0
        self.delete(list(self.pods))

    def lose(self, ordinal):
        """Destroys a pod and its volume."""
        pod = self.pods.pop(ordinal)
        pod.kill()
        self.delete_claim(ordinal)

    def await_ready(self):
        until("all pods are ready", lambda: all(pod.is_ready() for pod in self.pods.values()))

    def apply(self, values):
        """Installs or upgrades the release, and waits as `helm --wait` does."""
        self.objects = render(values)
        for (kind, name), item in self.objects.items():
            if kind == "Secret":
                # The template looks an existing one up.
                self.secrets.setdefault(name, {key: base64.b64decode(value) for key, value in item["data"].items()})

        wanted = range(self.set["spec"]["replicas"])
        self.delete([ordinal for ordinal in self.pods if ordinal not in wanted])
        for ordinal in wanted:
            if ordinal not in self.pods:
                self.create(ordinal)
        self.await_ready()

        # Without minReadySeconds, so that only probes and hooks keep a majority.
        for ordinal in reversed(wanted):
            if self.pods[ordinal].template != self.set["spec"]["template"]:
                self.delete([ordinal])
                self.create(ordinal)
                self.await_ready()

    def uninstall(self):
        self.objects = {}
        self.delete(list(self.pods))

    def delete_claim(self, ordinal):
        shutil.rmtree(self.dir / f"claims/data-{self.name}-{ordinal}")

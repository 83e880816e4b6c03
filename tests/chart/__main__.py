"""Tests the Helm chart against a real Kubernetes control plane: python3 tests/chart target/debug [SCENARIO...]

Requires root, helm, etcd, kube-apiserver, kube-controller-manager, ip, curl, openssl, redis-cli and PyYAML. Everything
runs in private network, mount and PID namespaces. Scenarios run concurrently, because they mostly wait for timers.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import yaml
from cluster_dns import ClusterDns
from control_plane import ControlPlane
from kubelet import Kubelet
from release import CHART, Release
from rendering import check_rendering
from sandbox import create_network
from scenarios import SCENARIOS
from support import run, spawn


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binaries", type=Path, help="the directory with aikv and aidb")
    parser.add_argument("scenarios", nargs="*", default=list(SCENARIOS), help=f"any of {', '.join(SCENARIOS)}")
    parser.add_argument("--groups", type=int, choices=[1, 32], default=1)
    parser.add_argument("--old-binaries", type=Path, help="the binaries for chart 0.2.0 (default: the same ones)")
    arguments = parser.parse_args()
    if unknown := set(arguments.scenarios) - set(SCENARIOS):
        parser.error(f"unknown scenario: {', '.join(unknown)}")
    return arguments


def rerun_in_namespaces() -> int:
    """Drops the environment too, so that no proxy or Kubernetes settings apply."""
    with tempfile.TemporaryDirectory() as directory:
        env = {"PATH": os.environ["PATH"], "HOME": directory, "CHART_TEST_DIR": directory}
        env["GIT_CONFIG_GLOBAL"] = str(Path.home() / ".gitconfig")
        isolate = ["unshare", "--net", "--pid", "--kill-child", "--mount-proc"]
        return subprocess.call(["setpriv", "--pdeathsig=KILL", *isolate, sys.executable, "-Bu", *sys.argv], env=env)


def build_image(binaries: Path, image: Path) -> Path:
    run("install", "-D", "-t", image, binaries / "aikv", binaries / "aidb", shutil.which("redis-cli"))
    return image


def run_scenario(release: Release) -> bool:
    name = release.namespace
    start = time.monotonic()
    try:
        SCENARIOS[name](release)
        release.uninstall()
    except Exception:
        print(f"FAILED: {name}\n{traceback.format_exc()}")
        for log in sorted(release.api.dir.glob(f"{name}.*.log")):
            print(f"--- {log.name}", *log.read_text().splitlines()[-25:], sep="\n")
        return False
    print(f"ok: {name} passed in {time.monotonic() - start:.0f} s")
    return True


def main() -> int:
    arguments = parse_arguments()
    if "CHART_TEST_DIR" not in os.environ:
        return rerun_in_namespaces()

    os.umask(0o022)
    directory = Path(os.environ["CHART_TEST_DIR"])
    current = build_image(arguments.binaries, directory / "image")
    old = build_image(arguments.old_binaries, directory / "old-image") if arguments.old_binaries else current
    version = yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"]
    check_rendering()

    # Keep etcd in memory, so that a busy disk cannot make API requests time out.
    (directory / "etcd").mkdir()
    run("mount", "-t", "tmpfs", "-o", "mode=700", "none", directory / "etcd")
    create_network()
    api = ControlPlane(directory)
    kubelet = Kubelet(api, {f"aikv:{version}": current, "aikv:0.2.0": old})
    spawn(kubelet.serve)
    dns = ClusterDns(api)
    spawn(dns.serve)

    releases = [Release(kubelet, dns, name, arguments.groups) for name in arguments.scenarios]
    with ThreadPoolExecutor(len(releases)) as pool:
        results = list(pool.map(run_scenario, releases))
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())

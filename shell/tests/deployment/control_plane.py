"""Measures the pauses of a busy API server that knows all members, in a live migration, a leader kill and a drain.

It has a single API server and no kubelets, so that they do not compete for the CPU. `kubelet/kubeadm.py` runs the guide.
"""

import http.client
import itertools
import json
import os
import re
import signal
import ssl
import sys
import threading
import time
from pathlib import Path

from containers import HOST, background, eventually, require, run

PAUSE_MAX = 1.0
MAPS = "/api/v1/namespaces/default/configmaps"
os.chdir(sys.argv[1])
PKI = Path("pki").resolve()


def wait_for_line(name, text):
    eventually(lambda: run("grep", text, f"{name}.log"))


def kubeadm_flags():
    """Creates the certificates, and returns the flags in kubeadm's manifest for etcd."""
    head = "apiVersion: kubeadm.k8s.io/v1beta4\nkind: "
    Path("kubeadm.yaml").write_text(
        f"{head}InitConfiguration\nlocalAPIEndpoint: {{advertiseAddress: {HOST}}}\n---\n"
        f"{head}ClusterConfiguration\nkubernetesVersion: v1.34.3\ncertificatesDir: {PKI}\n"
    )
    phase = ["kubeadm", "init", "phase", "--config=kubeadm.yaml"]
    run(*phase, "certs", "all")
    manifest = run(*phase, "etcd", "local", "--dry-run", env=os.environ | {"KUBEADM_INIT_DRYRUN_DIR": os.getcwd()})
    return re.findall(r"- (--.*)", manifest)


class Cluster:
    """Three members on one host. A digit before the usual port stands for the node."""

    def __init__(self, name, port):
        self.name, self.port, self.processes = name, port, {}
        self.urls = {n: f"https://{HOST}:{n}{port}" for n in range(3)} | {0: f"https://{HOST}:{port}"}
        self.endpoints = ",".join(self.urls.values())

    def identity(self, n):
        peers = [f"https://{HOST}:{it * 10000 + self.port + 1}" for it in self.urls]
        listed = ",".join(f"m{it}={url}" for it, url in enumerate(peers))
        return [f"--name=m{n}", f"--data-dir={self.name}{n}", f"--initial-advertise-peer-urls={peers[n]}", f"--initial-cluster={listed}"]

    def start(self, program, members=range(3)):
        for n in members:
            flags = [re.sub(r":(23\d\d)", lambda it: f":{n * 10000 + int(it[1]) - 2379 + self.port}", flag) for flag in FLAGS]
            flags += [f"--take-over-client-urls={old.urls[n]}"] * (self is not old)
            self.processes[n] = background(f"{self.name}{n}", program, *flags, *self.identity(n))
        eventually(lambda: run("etcdctl", "endpoint", "health", f"--endpoints={self.endpoints}"))

    def stop(self, how, members=range(3)):
        for n in members:
            self.processes[n].send_signal(how)
        for n in members:
            self.processes[n].wait()

    def restore(self, file):
        for n in self.urls:
            run("metastore", "snapshot", "restore", file, *self.identity(n), f"--initial-cluster-token={file}")

    def leader(self):
        found = json.loads(run("etcdctl", "endpoint", "status", "-wjson", f"--endpoints={self.endpoints}"))
        return [it["Status"]["leader"] == it["Status"]["header"]["member_id"] for it in found].index(True)


def connect():
    return http.client.HTTPSConnection(HOST, 6443, context=ssl.create_default_context(cafile=PKI / "ca.crt"))


def request(connection, method, path, body=None):
    connection.request(method, path, body and json.dumps(body), {"Authorization": "Bearer secret", "Content-Type": "application/json"})
    return connection.getresponse()


class Load:
    """Creates objects of three kinds, for which the API server has separate clients, and keeps one watch open for each."""

    def __init__(self):
        self.paths = [MAPS.replace("configmaps", it) for it in ["configmaps", "secrets", "serviceaccounts"]]
        self.written, self.seen = {it: {} for it in self.paths}, {it: set() for it in self.paths}
        for work, path in itertools.product([self.watch, self.write], self.paths):
            threading.Thread(target=work, args=[path], daemon=True).start()

    def write(self, path):
        connection = connect()
        for n in itertools.count():
            response = request(connection, "POST", path, {"metadata": {"name": f"o{n}", "annotations": {"a": "x" * 1000}}})
            if response.read() and response.status == 201:
                self.written[path][f"o{n}"] = time.monotonic()
            time.sleep(0.04)

    def watch(self, path):
        for line in request(connect(), "GET", f"{path}?watch=1"):
            self.seen[path].add(json.loads(line)["object"]["metadata"]["name"])

    def check(self, step, began):
        """Waits for new writes, checks that none is lost, and returns the longest pause since `began`."""
        now, pauses = time.monotonic() + 2, []
        for path, written in self.written.items():
            eventually(lambda: require(max(written.copy().values(), default=0) > now, "no writes"))
            written = written.copy()
            eventually(lambda: require(set(written) <= self.seen[path], "the watch has missed events"))
            stored = run("etcdctl", "get", "--prefix", "--keys-only", f"/registry/{path.split('/')[-1]}/", f"--endpoints={old.endpoints}")
            assert set(written) <= {key.split("/")[-1] for key in stored.split()}, "objects were lost"
            pauses += [b - a for a, b in itertools.pairwise(written.values()) if b > began]
        print(f"{step}: writes paused for {max(pauses):.2f} s")
        return max(pauses)


def start_api_server():
    Path("tokens").write_text("secret,admin,1,system:masters\n")
    flags = f"""--etcd-servers={old.endpoints} --etcd-cafile=pki/etcd/ca.crt --etcd-certfile=pki/apiserver-etcd-client.crt
        --etcd-keyfile=pki/apiserver-etcd-client.key --tls-cert-file=pki/apiserver.crt --tls-private-key-file=pki/apiserver.key
        --token-auth-file=tokens --advertise-address={HOST} --service-cluster-ip-range=10.96.0.0/16 --service-account-issuer=test
        --service-account-key-file=pki/sa.pub --service-account-signing-key-file=pki/sa.key"""
    background("api", "kube-apiserver", *flags.split())
    for words in [
        f"set-cluster test --server=https://{HOST}:6443 --certificate-authority=pki/ca.crt",
        "set-credentials admin --token=secret",
        "set-context test --cluster=test --user=admin",
        "use-context test",
    ]:
        run("kubectl", "config", *words.split())
    eventually(lambda: run("kubectl", "get", "--raw=/readyz"))


def live_move():
    Path("stop-etcd").write_text("#!/bin/sh\npkill -KILL -x etcd\n")
    Path("stop-etcd").chmod(0o755)
    command = background("migrate", "metastore", "migrate", "--from", old.endpoints, "--to", new.endpoints, "--after-cut-over", "./stop-etcd")
    wait_for_line("migrate", "saved")
    new.restore("migrate.db")
    new.start("metastore")
    wait_for_line("migrate", "both sides have")
    began = time.monotonic()
    command.send_signal(signal.SIGUSR1)
    assert command.wait(120) == 0
    print(run("grep", "-o", "cut over at[^;]*", "migrate.log"), end="")
    return load.check("the live move", began)


def kill_leader():
    began, leader = time.monotonic(), new.leader()
    new.stop(signal.SIGKILL, [leader])
    load.check("a leader kill", began)
    new.start("metastore", [leader])


def rolling_drain():
    began = time.monotonic()
    for n, url in new.urls.items():
        eventually(lambda: run("metastore", "drain", f"--endpoints={url}"))
        new.stop(signal.SIGTERM, [n])
        new.start("metastore", [n])
        report = run("metastore", "drain", "--undo", f"--endpoints={url}")
        streams = [int(it) for it in re.findall(r"^m\d +\d+ +(\d+)", report, re.M)]
        assert sum(streams) > 40 and min(streams) >= sum(streams) // 4, report
    print(report, end="")
    load.check("a rolling drain", began)


run("ip", "-batch", "-", input=f"link set lo up\nlink add br0 up type bridge\naddr add {HOST}/24 dev br0\nroute add default dev br0\n")
os.environ |= {"KUBECONFIG": "kubeconfig", "HOME": os.getcwd(), "NO_PROXY": "*", "ETCDCTL_CACERT": "pki/etcd/ca.crt"}
os.environ |= {"ETCDCTL_CERT": "pki/etcd/healthcheck-client.crt", "ETCDCTL_KEY": "pki/etcd/healthcheck-client.key"}
FLAGS, old, new = kubeadm_flags(), Cluster("old", 2379), Cluster("new", 3379)
try:
    old.start("etcd")
    start_api_server()
    controllers = [background(it, it, "--kubeconfig=kubeconfig", "--secure-port=0") for it in ["kube-controller-manager", "kube-scheduler"]]
    eventually(lambda: run("kubectl", "get", "serviceaccount", "default"))
    run("kubectl", "create", "deployment", "web", "--image=web", "--replicas=20")
    load = Load()
    load.check("etcd alone", 0)
    pause = live_move()
    kill_leader()
    rolling_drain()
    assert all(it.poll() is None for it in controllers), "a controller has exited"
    assert pause <= PAUSE_MAX, "the live move took too long"
except BaseException:
    print(run("sh", "-c", "tail -n 5 migrate.log old?.log new?.log api.log | cut -c1-400"))
    raise

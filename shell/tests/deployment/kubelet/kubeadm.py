"""Takes a control plane of three nodes through docs/operating/kubeadm.md, while a client creates objects."""

import http.client
import itertools
import json
import ssl
import threading
import time
from pathlib import Path

from containers import eventually, passed, require, run

from . import cluster, images
from .cluster import address, get, on
from .guide import Guide
from .writes import Writes

STOP_MAX = 30
# Less than the controller manager and the scheduler tolerate.
PAUSE_MAX = 10
NODES = [1, 2, 3]


class Writer(Writes):
    """Like a load balancer, it moves to the next API server after an error."""

    def __init__(self):
        super().__init__()
        run("kubectl", "create", "clusterrolebinding", "writer", "--clusterrole=edit", "--serviceaccount=default:default")
        token = run("kubectl", "create", "token", "default", "--duration=24h").strip()
        self.headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        self.tls = ssl.create_default_context(cadata=on(1, "cat /etc/kubernetes/pki/ca.crt"))
        threading.Thread(target=self.write, daemon=True).start()

    def write(self):
        numbers = itertools.count()
        for node in itertools.cycle(NODES):
            connection = http.client.HTTPSConnection(address(node), 6443, context=self.tls, timeout=2)
            try:
                while True:
                    time.sleep(0.1)
                    name = f"o{next(numbers)}"
                    connection.request("POST", "/api/v1/namespaces/default/configmaps", json.dumps({"metadata": {"name": name}}), self.headers)
                    response = connection.getresponse()
                    if response.status != 201:
                        break
                    self.add(name, json.load(response)["metadata"]["resourceVersion"])
            except (OSError, http.client.HTTPException):
                pass
            connection.close()

    def expect(self, what, pause_max=float("inf")):
        pause = self.check(lambda: {it["metadata"]["name"]: it["metadata"]["resourceVersion"] for it in get("configmaps")["items"]})
        assert pause <= pause_max, f"{what}: no write for {pause:.1f} s"
        passed(f"{what}; the longest pause was {pause:.1f} s")


def expect_store(image, nodes):
    """The kubelets report this image, and the members are exactly those nodes, on the usual ports."""

    def check():
        pods = get("-nkube-system", "pods", "-lcomponent=etcd")["items"]
        running = {it["spec"]["nodeName"]: (it["spec"]["containers"][0]["image"], it["status"]["phase"]) for it in pods}
        require(running == {f"n{it}": (image, "Running") for it in nodes}, running)
        pki = Path("kubeadm")
        tls = f"--cacert={pki}/etcd/ca.crt --cert={pki}/apiserver-etcd-client.crt --key={pki}/apiserver-etcd-client.key".split()
        members = json.loads(run("etcdctl", *tls, f"--endpoints=https://{address(1)}:2379", "member", "list", "-wjson"))["members"]
        voters = sorted(it["peerURLs"][0] for it in members if not it.get("isLearner"))
        require(len(members) == len(nodes) and voters == [f"https://{address(it)}:2380" for it in nodes], members)

    eventually(check, 200)


def join_and_upgrade(writer):
    cluster.start_node(4, is_control_plane=True)
    cluster.join(4, is_control_plane=True)
    expect_store(cluster.AS_ETCD, NODES + [4])
    writer.expect("a fourth control plane node has joined", PAUSE_MAX)
    on(4, "kubeadm reset --force")
    run("kubectl", "delete", "node", "n4")
    expect_store(cluster.AS_ETCD, NODES)
    writer.expect("it was reset", PAUSE_MAX)
    # The addons and the checks of the machine expect a registry and a node of their own.
    on(1, f"kubeadm upgrade apply {images.VERSION} --yes --ignore-preflight-errors=all --skip-phases=addon")
    expect_store(cluster.AS_ETCD, NODES)
    writer.expect("kubeadm has upgraded the first node", PAUSE_MAX)


def main():
    cluster.start(control_planes=3, stores_in_etcd=True)
    guide, writer = Guide("kubeadm.md", "Prepare"), Writer()
    guide.run("Prepare", REGISTRY="localhost", NODES=" ".join(map(address, NODES)))
    expect_store(images.ETCD, NODES)
    writer.expect("Kubernetes runs on etcd")

    guide.run("With a short stop")
    writer.expect("the data were converted", STOP_MAX)
    guide.run("Tell kubeadm")
    join_and_upgrade(writer)

    guide.run("The way back", ETCD_IMAGE=images.ETCD)
    expect_store(images.ETCD, NODES)
    writer.expect("the control plane is back on etcd")

    for heading in ["1. Start copying", "2. Start the new members", "3. Cut over", "4. Restore kubeadm's layout"]:
        guide.run(heading)
        writer.expect(heading, PAUSE_MAX)
    guide.run("Tell kubeadm")
    expect_store(cluster.AS_ETCD, NODES)
    guide.check_all_were_run()

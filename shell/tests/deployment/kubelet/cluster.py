"""A Kubernetes cluster made by kubeadm, whose nodes are namespaces of this machine. It lives in the working directory."""

import json
import os
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from containers import HOST, ROOT, background, eventually, require, run

from . import images

HERE = Path(__file__).resolve().parent
TOKEN = "abcdef.0123456789abcdef"
# The name under which kubeadm finds MetaStore, with `localhost` as the registry.
AS_ETCD = "localhost/etcd:3.7.0-metastore"
VOLUMES_PER_NODE = 40

CONFIGURATION = f"""
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
bootstrapTokens: [{{token: {TOKEN}}}]
certificateKey: "{"0" * 64}"
nodeRegistration: {{taints: [], ignorePreflightErrors: [all]}}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: {images.VERSION}
controlPlaneEndpoint: 10.77.0.11:6443
imageRepository: {images.REPOSITORY}
networking: {{podSubnet: 10.244.0.0/16}}
etcd: {{local: ETCD}}
---
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: cgroupfs
# This tolerates a root that may not lower its OOM score.
featureGates: {{KubeletInUserNamespace: true}}
failSwapOn: false
volumePluginDir: /var/lib/kubelet/volume-plugins
imageGCHighThresholdPercent: 100
evictionHard: {{nodefs.available: 0%}}
---
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
mode: iptables
conntrack: {{maxPerCore: 0, tcpEstablishedTimeout: 0s, tcpCloseWaitTimeout: 0s}}
"""


def address(number):
    return f"10.77.0.1{number}"


def on(number, command, **options):
    return run("ssh", f"root@{address(number)}", command, timeout=600, **options)


def get(*words):
    return json.loads(run("kubectl", "get", *words, "-ojson"))


def prepare():
    """Creates the network between the nodes, and puts the programs of MetaStore's image on the search path."""
    [image] = (ROOT / "target/dist").glob("*.image.tar")
    Path("metastore.tar").symlink_to(image)
    run("tar", "-xf", image)
    run("tar", "-xf", json.loads(Path("manifest.json").read_text())[0]["Layers"][0], "usr/local/bin")
    here = Path.cwd()
    os.environ |= {"CLUSTER": str(here), "HOME": str(here), "KUBECONFIG": f"{here}/admin.conf", "NO_PROXY": "*", "no_proxy": "*"}
    os.environ["PATH"] = f"{HERE}/bin:{here}/usr/local/bin:{os.environ['PATH']}:/usr/sbin"
    network = f"link set lo up\nlink add br0 address 02:00:00:00:00:99 up type bridge\naddress add {HOST}/24 dev br0\n"
    run("ip", "-batch", "-", input=f"{network}route add 10.96.0.0/12 via {address(1)}\n")
    # Clients in this namespace reach services through the first node, and find them in the cluster's DNS.
    Path("resolv.conf").write_text("nameserver 10.96.0.10\nsearch cluster.local\noptions ndots:5 timeout:1\n")
    run("mount", "--bind", "resolv.conf", "/etc/resolv.conf")


def start_node(number, is_control_plane):
    parent = background(f"n{number}", HERE / "node.sh", str(number)).pid
    eventually(lambda: require(run("ps", "-ocomm=", parent).strip() == "unshare", f"node {number} does not start"))
    pid = eventually(lambda: run("pgrep", "--parent", parent)).strip()
    Path(f"n{number}.pid").write_text(pid)
    link = f"link add n{number} master br0 up type veth peer name eth0 address 02:00:00:00:00:0{number} netns {pid}\n"
    run("ip", "-batch", "-", input=f"{link}route add 10.244.{number}.0/24 via {address(number)}\n")
    eventually(lambda: on(number, "test -e /run/ready"))
    archives = [Path("metastore.tar").read_bytes(), *images.of_every_node()]
    for archive in archives + list(images.of_control_plane(ROOT / "target/etcd/etcd") if is_control_plane else []):
        subprocess.run(["ssh", f"root@{address(number)}", "ctr -n k8s.io images import -"], input=archive, stdout=subprocess.DEVNULL, check=True)
    on(number, f"ctr -n k8s.io images tag $(ctr -n k8s.io images ls -q | grep ^localhost/metastore:) {AS_ETCD}")


def join(number, is_control_plane):
    role = f"--control-plane --certificate-key {'0' * 64}" if is_control_plane else ""
    on(number, f"kubeadm join {address(1)}:6443 --token {TOKEN} --discovery-token-unsafe-skip-ca-verification --ignore-preflight-errors=all {role}")


def start(control_planes, stores_in_etcd):
    """Starts three nodes, of which the first ones are the control plane."""
    prepare()
    with ThreadPoolExecutor() as threads:
        list(threads.map(lambda it: start_node(it, it <= control_planes), [1, 2, 3]))
    store = "{}" if stores_in_etcd else "{imageRepository: localhost, imageTag: %s}" % AS_ETCD.split(":")[1]
    on(1, "cat >/run/kubeadm.yaml && kubeadm init --upload-certs --config /run/kubeadm.yaml", input=CONFIGURATION.replace("ETCD", store))
    Path("admin.conf").write_text(on(1, "cat /etc/kubernetes/admin.conf"))
    Path("admin.conf").chmod(0o600)
    # kubeadm turns the cache off for the cluster's names, in words that this release of CoreDNS does not know.
    corefile = get("-nkube-system", "configmap", "coredns")
    corefile["data"]["Corefile"] = re.sub(r"cache 30 \{.*?\}", "", corefile["data"]["Corefile"], flags=re.S)
    run("kubectl", "replace", "-f-", input=json.dumps(corefile))
    run("kubectl", "-nkube-system", "delete", "pod", "-lk8s-app=kube-dns", "--now")
    for number in [2, 3]:
        join(number, number <= control_planes)
    run("kubectl", "wait", "node", "--all", "--for=condition=Ready", "--timeout=100s")
    run("kubectl", "-nkube-system", "rollout", "status", "deployment/coredns")


def add_volumes():
    """Local volumes that wait for a claim stand in for a provisioner. None is used twice."""
    default = {"storageclass.kubernetes.io/is-default-class": "true"}
    objects = [
        {"apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": "local", "annotations": default}}
        | {"provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer"}
    ]
    for node in ["n1", "n2", "n3"]:
        place = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]}
        for number in range(VOLUMES_PER_NODE):
            Path(node, "lib/volumes", str(number)).mkdir(parents=True)
            spec = {"capacity": {"storage": "20Gi"}, "accessModes": ["ReadWriteOnce"], "storageClassName": "local"}
            spec |= {"local": {"path": f"/var/lib/volumes/{number}"}, "nodeAffinity": {"required": {"nodeSelectorTerms": [place]}}}
            objects.append({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": f"{node}-{number}"}, "spec": spec})
    run("kubectl", "create", "-f-", input=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))

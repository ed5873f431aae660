"""Builds the images of Kubernetes from the programs on this machine, because the test uses no registry."""

import hashlib
import io
import json
import re
import shutil
import subprocess
import tarfile
from pathlib import Path

VERSION = "v1.34.3"
REPOSITORY = "localhost/k8s"
# kubeadm asks for these names, whichever release the program has.
ETCD, COREDNS = f"{REPOSITORY}/etcd:3.6.5-0", f"{REPOSITORY}/coredns:v1.12.1"
LOADER = "/lib64/ld-linux-x86-64.so.2"


def tar(contents):
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as writer:
        for name, data in contents.items():
            entry = tarfile.TarInfo(name.lstrip("/"))
            entry.size, entry.mode = len(data), 0o755
            writer.addfile(entry, io.BytesIO(data))
    return buffer.getvalue()


def image(tag, files, entrypoint=None):
    """Returns an archive for `ctr import` with these files and their shared libraries. `files` maps paths inside to paths here."""
    needed = subprocess.run(["ldd", *set(files.values())], capture_output=True, text=True).stdout
    # Go's position-independent programs need the loader, although ldd calls them static.
    files = files | {it: it for it in re.findall(r"(/\S+) \(0x", needed) + [LOADER]}
    layer = tar({inside: Path(here).read_bytes() for inside, here in files.items()})
    config = {
        "architecture": "amd64",
        "os": "linux",
        "config": {"Env": ["PATH=/usr/local/bin:/usr/sbin:/bin"], "Entrypoint": entrypoint},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [tag], "Layers": ["layer.tar"]}]
    return tar({"layer.tar": layer, "config.json": json.dumps(config).encode(), "manifest.json": json.dumps(manifest).encode()})


def program(name):
    return {f"/usr/local/bin/{name}": shutil.which(name)}


def of_every_node():
    iptables = {f"/usr/sbin/ip{six}tables{verb}": "/usr/sbin/xtables-legacy-multi" for six in ["", "6"] for verb in ["", "-save", "-restore"]}
    extensions = {str(it): str(it) for it in Path("/usr/lib/x86_64-linux-gnu/xtables").glob("lib*t_*.so")}
    yield image(f"{REPOSITORY}/kube-proxy:{VERSION}", program("kube-proxy") | iptables | extensions)
    yield image(f"{REPOSITORY}/pause:3.10.1", {"/bin/busybox": "/bin/busybox"}, ["/bin/busybox", "sleep", "9999999"])
    yield image(COREDNS, {"/coredns": shutil.which("coredns")}, ["/coredns"])


def of_control_plane(etcd):
    for name in ["kube-apiserver", "kube-controller-manager", "kube-scheduler"]:
        yield image(f"{REPOSITORY}/{name}:{VERSION}", program(name))
    yield image(ETCD, {"/usr/local/bin/etcd": str(etcd)})

"""package.py PROGRAM FOLDER [KIND...]: packs a static binary. `cargo x package` calls it."""

import base64
import gzip
import hashlib
import io
import json
import platform
import re
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PROGRAM, FOLDER = Path(sys.argv[1]), Path(sys.argv[2])
MACHINE = platform.machine()
ARCH = {"x86_64": "amd64", "aarch64": "arm64"}[MACHINE]
SUMMARY = "A strongly consistent key-value store for metadata that speaks etcd's v3 API"


def output(flag):
    return subprocess.run([PROGRAM, flag], check=True, capture_output=True).stdout


VERSION = re.search(r"metastore Version: (\S+)", output("--version").decode())[1]


def files(prefix):
    """What every package has."""
    contents = {
        "bin/metastore": PROGRAM.read_bytes(),
        "lib/systemd/system/metastore.service": (ROOT / "contrib/metastore.service").read_bytes(),
        "share/man/man1/metastore.1.gz": compress(output("--generate=man")),
        "share/bash-completion/completions/metastore": output("--generate=bash"),
        "share/zsh/vendor-completions/_metastore": output("--generate=zsh"),
        "share/fish/vendor_completions.d/metastore.fish": output("--generate=fish"),
    }
    for path in ["LICENSE", "README.md", "CHANGELOG.md", "SECURITY.md", "contrib/alerts.yml", "contrib/dashboard.json"]:
        contents[f"share/doc/metastore/{Path(path).name}"] = (ROOT / path).read_bytes()
    for path in (ROOT / "docs").rglob("*.*"):
        contents[f"share/doc/metastore/{path.relative_to(ROOT)}"] = path.read_bytes()
    return {f"{prefix}/{path}": data for path, data in contents.items()}


def mode(data):
    return 0o755 if data.startswith((b"\x7fELF", b"#!")) else 0o644


def compress(data):
    return gzip.compress(data, compresslevel=6, mtime=0)


def tar(contents):
    """Equal contents give equal bytes."""
    buffer = io.BytesIO()
    folders = {str(parent) for path in contents for parent in Path(path).parents} - {"."}
    with tarfile.open(fileobj=buffer, mode="w", format=tarfile.GNU_FORMAT) as writer:
        for path in sorted(folders | set(contents)):
            entry, data = tarfile.TarInfo(path), contents.get(path, b"")
            entry.size, entry.mode, entry.mtime = len(data), mode(data), 1_700_000_000
            if path in folders:
                entry.type, entry.mode = tarfile.DIRTYPE, 0o755
            writer.addfile(entry, io.BytesIO(data))
    return buffer.getvalue()


def archive():
    name = f"metastore-{VERSION}-linux-{ARCH}"
    return f"{name}.tar.gz", compress(tar(files(name)))


def deb():
    """It neither starts nor restarts the service: members are configured first, and upgraded one at a time."""
    control = {
        "control": f"Package: metastore\nVersion: {VERSION}\nArchitecture: {ARCH}\nSection: database\n"
        f"Priority: optional\nDepends: passwd\nMaintainer: The MetaStore authors\nDescription: {SUMMARY}\n",
        "conffiles": "/etc/default/metastore\n",
        "postinst": '#!/bin/sh -e\n[ -z "$DPKG_ROOT" ] || exit 0\n'
        "getent passwd metastore >/dev/null || useradd -r -U -d /var/lib/metastore -s /usr/sbin/nologin metastore\n"
        "[ ! -d /run/systemd/system ] || systemctl daemon-reload\n",
        "prerm": '#!/bin/sh -e\n[ "$1$DPKG_ROOT" = remove ] && [ -d /run/systemd/system ] || exit 0\n'
        "systemctl disable --now metastore\n",
    }
    defaults = {"etc/default/metastore": b"# Each flag as a variable, see metastore(1).\n#ETCD_NAME=m1\n"}
    members = {
        "debian-binary": b"2.0\n",
        "control.tar.gz": compress(tar({name: text.encode() for name, text in control.items()})),
        "data.tar.gz": compress(tar(files("usr") | defaults)),
    }
    packed = b"!<arch>\n"
    for name, data in members.items():
        packed += f"{name:<16}{0:<12}{0:<6}{0:<6}{100644:<8}{len(data):<10}`\n".encode() + data + b"\n" * (len(data) % 2)
    return f"metastore_{VERSION}_{ARCH}.deb", packed


def image():
    """An OCI layout, with the manifest that older versions of `docker load` need."""
    contents, tag = {}, f"metastore:{VERSION}"

    def blob(kind, data):
        data = data if isinstance(data, bytes) else json.dumps(data).encode()
        digest = hashlib.sha256(data).hexdigest()
        contents[f"blobs/sha256/{digest}"] = data
        return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": f"sha256:{digest}", "size": len(data)}

    # The manifests of kubeadm and of Helm charts run a program called etcd.
    buffer = io.BytesIO(tar(files("usr/local") | {"etc/nsswitch.conf": b"hosts: files dns\n"}))
    with tarfile.open(fileobj=buffer, mode="a") as writer:
        link = tarfile.TarInfo("usr/local/bin/etcd")
        link.type, link.linkname = tarfile.SYMTYPE, "metastore"
        writer.addfile(link)
    layer = blob("layer.v1.tar", buffer.getvalue())
    run = {"Cmd": ["metastore"], "Env": ["PATH=/usr/local/bin"], "ExposedPorts": {"2379/tcp": {}, "2380/tcp": {}}}
    rootfs = {"type": "layers", "diff_ids": [layer["digest"]]}
    config = blob("config.v1+json", {"architecture": ARCH, "os": "linux", "config": run, "rootfs": rootfs})
    manifest = blob("manifest.v1+json", {"schemaVersion": 2, "config": config, "layers": [layer]})
    manifest["annotations"] = {"org.opencontainers.image.ref.name": tag}
    layer_path, config_path, _ = contents
    for name, value in {
        "oci-layout": {"imageLayoutVersion": "1.0.0"},
        "index.json": {"schemaVersion": 2, "manifests": [manifest]},
        "manifest.json": [{"Config": config_path, "RepoTags": [tag], "Layers": [layer_path]}],
    }.items():
        contents[name] = json.dumps(value).encode()
    return f"metastore-{VERSION}-{ARCH}.image.tar", tar(contents)


def wheel():
    name, systems = f"metastore-{VERSION}", [f"manylinux_2_17_{MACHINE}", f"musllinux_1_1_{MACHINE}"]
    contents, info = files(f"{name}.data/data"), f"{name}.dist-info"
    contents[f"{name}.data/scripts/metastore"] = contents.pop(f"{name}.data/data/bin/metastore")
    contents[f"{info}/METADATA"] = (
        f"Metadata-Version: 2.1\nName: metastore\nVersion: {VERSION}\nSummary: {SUMMARY}\nLicense: Apache-2.0\n".encode()
    )
    tags = "".join(f"Tag: py3-none-{system}\n" for system in systems)
    contents[f"{info}/WHEEL"] = f"Wheel-Version: 1.0\nGenerator: metastore\nRoot-Is-Purelib: false\n{tags}".encode()
    record = f"{info}/RECORD,,\n"
    for path, data in contents.items():
        digest = base64.urlsafe_b64encode(hashlib.sha256(data).digest()).decode().rstrip("=")
        record += f"{path},sha256={digest},{len(data)}\n"
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as writer:
        for path, data in (contents | {f"{info}/RECORD": record.encode()}).items():
            entry = zipfile.ZipInfo(path)
            entry.external_attr = (0o100000 | mode(data)) << 16
            writer.writestr(entry, data, zipfile.ZIP_DEFLATED)
    return f"{name}-py3-none-{'.'.join(systems)}.whl", buffer.getvalue()


KINDS = {"archive": archive, "deb": deb, "image": image, "wheel": wheel}

FOLDER.mkdir(parents=True, exist_ok=True)
for wanted in sys.argv[3:] or KINDS:
    file_name, package = KINDS[wanted]()
    (FOLDER / file_name).write_bytes(package)
    print(FOLDER / file_name)

"""package.py PROGRAM FOLDER [KIND...]: packs a binary of this machine, which is static on Linux. `cargo x package` calls it."""

import base64
import gzip
import hashlib
import io
import json
import os
import platform
import re
import ssl
import subprocess
import sys
import tarfile
import zipfile
from email.utils import formatdate
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PROGRAM, FOLDER = Path(sys.argv[1]), Path(sys.argv[2])
MACHINE = platform.machine()
ARCH = {"x86_64": "amd64", "aarch64": "arm64", "arm64": "arm64"}[MACHINE]
SYSTEM = platform.system().lower()
MAINTAINER = os.environ.get("DEBEMAIL", "The MetaStore authors <metastore@example.org>")
# The time of all files, so that equal contents give equal bytes.
TIME = int(os.environ.get("SOURCE_DATE_EPOCH", 1_700_000_000))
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
    for path in ["LICENSE", "README.md", "CHANGELOG.md", "SECURITY.md", "contrib/chart/alerts.yml", "contrib/dashboard.json"]:
        contents[f"share/doc/metastore/{Path(path).name}"] = (ROOT / path).read_bytes()
    for path in (ROOT / "docs").rglob("*.*"):
        contents[f"share/doc/metastore/{path.relative_to(ROOT)}"] = path.read_bytes()
    return {f"{prefix}/{path}": data for path, data in contents.items()}


def mode(data):
    return 0o755 if data.startswith((b"\x7fELF", b"\xcf\xfa\xed\xfe", b"#!")) else 0o644


def compress(data):
    return gzip.compress(data, compresslevel=9 if len(data) < 1 << 20 else 6, mtime=0)


def tar(contents, prefix=""):
    buffer = io.BytesIO()
    folders = {str(parent) for path in contents for parent in Path(path).parents} - {"."}
    with tarfile.open(fileobj=buffer, mode="w", format=tarfile.GNU_FORMAT) as writer:
        for path in sorted(folders | set(contents)):
            entry, data = tarfile.TarInfo(prefix + path), contents.get(path, b"")
            entry.size, entry.mode, entry.mtime = len(data), mode(data), TIME
            if path in folders:
                entry.type, entry.mode = tarfile.DIRTYPE, 0o755
            writer.addfile(entry, io.BytesIO(data))
    return buffer.getvalue()


def archive():
    name = f"metastore-{VERSION}-{SYSTEM}-{ARCH}"
    return f"{name}.tar.gz", compress(tar(files(name)))


def debian_files():
    """The files of every package, under the names that Debian's policy gives them."""
    contents, doc = files("usr"), "usr/share/doc/metastore"
    del contents[f"{doc}/LICENSE"]
    contents["lib/systemd/system/metastore.service"] = contents.pop("usr/lib/systemd/system/metastore.service")
    contents[f"{doc}/NEWS.gz"] = compress(contents.pop(f"{doc}/CHANGELOG.md"))
    date = formatdate(TIME).replace("-0000", "+0000")
    entry = f"metastore ({VERSION}) unstable; urgency=medium\n\n  * NEWS.gz lists the changes.\n\n -- {MAINTAINER}  {date}\n"
    return contents | {
        f"{doc}/changelog.gz": compress(entry.encode()),
        f"{doc}/copyright": b"Copyright 2026 The MetaStore authors\n\nLicense: Apache-2.0, see /usr/share/common-licenses/Apache-2.0\n",
        "usr/share/lintian/overrides/metastore": b"# The binary is a static PIE, which lintian takes for a library.\n"
        b"metastore: shared-library-lacks-prerequisites [usr/bin/metastore]\n",
        "etc/default/metastore": b"# Each flag as a variable, see metastore(1).\n#ETCD_NAME=m1\n",
    }


def deb():
    """It neither starts nor restarts the service: members are configured first, and upgraded one at a time."""
    contents = debian_files()
    control = {
        "control": f"Package: metastore\nVersion: {VERSION}\nArchitecture: {ARCH}\nSection: database\n"
        f"Priority: optional\nDepends: passwd\nMaintainer: {MAINTAINER}\n"
        f"Installed-Size: {sum(map(len, contents.values())) >> 10}\nDescription: {SUMMARY.removeprefix('A ')}\n"
        " MetaStore replicates its keys with Raft, and works with the unmodified clients,\n tools and flags of etcd.\n",
        "conffiles": "/etc/default/metastore\n",
        "md5sums": "".join(f"{hashlib.md5(data).hexdigest()}  {path}\n" for path, data in sorted(contents.items())),
        "postinst": '#!/bin/sh\nset -e\n[ -z "$DPKG_ROOT" ] || exit 0\n'
        "getent passwd metastore >/dev/null || useradd -r -U -d /var/lib/metastore -s /usr/sbin/nologin metastore\n"
        "[ ! -d /run/systemd/system ] || systemctl --system daemon-reload\n",
        "prerm": '#!/bin/sh\nset -e\n[ "$1$DPKG_ROOT" = remove ] && [ -d /run/systemd/system ] || exit 0\n'
        "deb-systemd-invoke stop metastore.service\n",
    }
    members = {
        "debian-binary": b"2.0\n",
        "control.tar.gz": compress(tar({name: text.encode() for name, text in control.items()}, "./")),
        "data.tar.gz": compress(tar(contents, "./")),
    }
    packed = b"!<arch>\n"
    for name, data in members.items():
        packed += f"{name:<16}{0:<12}{0:<6}{0:<6}{100644:<8}{len(data):<10}`\n".encode() + data + b"\n" * (len(data) % 2)
    return f"metastore_{VERSION}_{ARCH}.deb", packed


def ca_certificates():
    """Mozilla's list where the system has it separately, because the system's own may include private CAs."""
    paths = sorted(Path("/usr/share/ca-certificates/mozilla").glob("*.crt")) or [ssl.get_default_verify_paths().cafile]
    if not all(paths):
        sys.exit("the image needs CA certificates; install ca-certificates, or set SSL_CERT_FILE")
    return b"\n".join(Path(path).read_bytes() for path in paths)


def image_layer():
    """Like etcd's image, it has etcd, etcdctl and etcdutl in /usr/local/bin, and no shell."""
    contents = files("usr/local") | {
        "etc/nsswitch.conf": b"hosts: files dns\n",
        "etc/passwd": b"root:x:0:0::/:/sbin/nologin\nnonroot:x:65532:65532::/:/sbin/nologin\n",
        "etc/group": b"root:x:0:\nnonroot:x:65532:\n",
        "etc/ssl/certs/ca-certificates.crt": ca_certificates(),
        "usr/local/share/doc/etcd/NOTICE": b"etcdctl and etcdutl are unmodified programs of the etcd authors, under Apache-2.0.\n",
    }
    for tool in ["etcdctl", "etcdutl"]:
        contents[f"usr/local/bin/{tool}"] = (ROOT / "target/etcd" / tool).read_bytes()
    buffer = io.BytesIO(tar(contents))
    with tarfile.open(fileobj=buffer, mode="a") as writer:
        link = tarfile.TarInfo("usr/local/bin/etcd")
        link.type, link.linkname = tarfile.SYMTYPE, "metastore"
        writer.addfile(link)
        # A new volume inherits the mode of its mount point, so any user can write to these.
        for path in ["data", "tmp", "var", "var/etcd", "var/lib", "var/lib/etcd"]:
            folder = tarfile.TarInfo(path)
            folder.type, folder.mode = tarfile.DIRTYPE, 0o755 if path in ["var", "var/lib"] else 0o1777
            writer.addfile(folder)
    return buffer.getvalue()


def image():
    """An OCI layout, with the manifest that older versions of `docker load` need."""
    contents, tag = {}, f"localhost/metastore:{VERSION}"

    def blob(kind, data):
        data = data if isinstance(data, bytes) else json.dumps(data).encode()
        digest = hashlib.sha256(data).hexdigest()
        contents[f"blobs/sha256/{digest}"] = data
        return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": f"sha256:{digest}", "size": len(data)}

    layer = blob("layer.v1.tar", image_layer())
    labels = {"title": "MetaStore", "description": SUMMARY, "version": VERSION, "licenses": "Apache-2.0"}
    labels |= {name: os.environ.get(f"IMAGE_{name.upper()}") for name in ["source", "revision"]}
    run = {
        "Cmd": ["/usr/local/bin/etcd"],
        "Env": ["PATH=/usr/local/bin"],
        "ExposedPorts": {"2379/tcp": {}, "2380/tcp": {}},
        "Labels": {f"org.opencontainers.image.{name}": value for name, value in labels.items() if value},
    }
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
    """On PyPI, the name metastore belongs to an unrelated project."""
    name = f"metastore_kv-{VERSION}"
    systems = [f"{it}_{MACHINE}" for it in (["manylinux_2_17", "musllinux_1_1"] if SYSTEM == "linux" else ["macosx_11_0"])]
    contents, info = files(f"{name}.data/data"), f"{name}.dist-info"
    contents[f"{name}.data/scripts/metastore"] = contents.pop(f"{name}.data/data/bin/metastore")
    contents[f"{info}/METADATA"] = (
        f"Metadata-Version: 2.1\nName: metastore-kv\nVersion: {VERSION}\nSummary: {SUMMARY}\nLicense: Apache-2.0\n".encode()
    )
    contents["pytest_metastore.py"] = (ROOT / "contrib/pytest_metastore.py").read_bytes()
    contents[f"{info}/entry_points.txt"] = b"[pytest11]\nmetastore = pytest_metastore\n"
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
for wanted in sys.argv[3:] or (KINDS if SYSTEM == "linux" else ["archive", "wheel"]):
    file_name, package = KINDS[wanted]()
    (FOLDER / file_name).write_bytes(package)
    print(FOLDER / file_name)

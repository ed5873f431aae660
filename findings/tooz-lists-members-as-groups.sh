#!/usr/bin/env bash
# tooz 9.2.0 with etcd3gw 2.8.0 on etcd 3.7.4: get_groups() lists a group that nobody made for every member of a group.
#
# Expected: after "node1" has joined "workers", the groups are [b'workers'], as with tooz's file driver.
# Seen: [b'workers', b'workers/node'] with the driver etcd3+http. It takes every key under its prefix for a group, and cuts off
# the last byte.
#
# Needs Go 1.26 and its module proxy, and python3 with pip. Exits with 0 as long as it is so.
set -euo pipefail
folder=$(mktemp -d)
server=
trap '[ -z "$server" ] || { kill "$server" && wait "$server"; } || true; rm -rf "$folder"' EXIT
cd "$folder"
go mod init finding 2>/dev/null
go get go.etcd.io/etcd/server/v3@v3.7.4 2>/dev/null
go build -o server go.etcd.io/etcd/server/v3
python3 -m venv python
python/bin/pip install --quiet --disable-pip-version-check tooz==9.2.0 etcd3gw==2.8.0
url=http://127.0.0.1:$(python3 -c 'import socket; print(socket.create_server(("127.0.0.1", 0)).getsockname()[1])')
./server --data-dir data --listen-client-urls "$url" --advertise-client-urls "$url" \
    --listen-peer-urls http://127.0.0.1:0 >log 2>&1 &
server=$!
for _ in $(seq 300); do
    grep -q 'serving client traffic' log && break
    sleep 0.1
done

python/bin/python - "file://$folder/files" "etcd3+$url" <<'PYTHON'
import sys
from tooz import coordination

def groups(url):
    coordinator = coordination.get_coordinator(url, b"node1")
    coordinator.start()
    coordinator.create_group(b"workers").get()
    coordinator.join_group(b"workers").get()
    found = sorted(coordinator.get_groups().get())
    coordinator.stop()
    return found

files, etcd = map(groups, sys.argv[1:])
print(f"tooz 9.2.0 lists {files} in files and {etcd} in etcd")
if (files, etcd) != ([b"workers"], [b"workers", b"workers/node"]):
    sys.exit("this has changed")
PYTHON

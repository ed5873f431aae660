#!/usr/bin/env bash
# etcd 3.7.4: after `etcdctl compaction 0`, `etcdctl endpoint hashkv` no longer depends on the data.
#
# Expected: a compaction that removes nothing changes no hash, and each put changes it.
# Seen: the hash is 1084519789, that of an empty store, whatever is put. etcd keeps the hash of each compaction by its
# revision, and 0 also means "now". So a comparison of members by this command cannot fail. With --rev it is right.
#
# Needs Go 1.26 and its module proxy. Exits with 0 as long as it is so.
set -euo pipefail
folder=$(mktemp -d)
trap 'kill $(jobs -p); wait; rm -rf "$folder"' EXIT
cd "$folder"
go mod init finding 2>/dev/null
go get go.etcd.io/etcd/{server,etcdctl}/v3@v3.7.4 2>/dev/null
go build -o . go.etcd.io/etcd/{server,etcdctl}/v3
export ETCDCTL_ENDPOINTS=http://127.0.0.1:23793
start() {
    ./server --listen-client-urls $ETCDCTL_ENDPOINTS --advertise-client-urls $ETCDCTL_ENDPOINTS --listen-peer-urls http://127.0.0.1:0 "$@" 2>log &
    ./etcdctl --dial-timeout 20s --command-timeout 20s get ready
}

start
./etcdctl put a 1
./etcdctl endpoint hashkv | grep -v 1084519789
./etcdctl compaction --physical 0
./etcdctl put a 2
./etcdctl endpoint hashkv | grep 1084519789
./etcdctl endpoint hashkv --rev 3 | grep -v 1084519789

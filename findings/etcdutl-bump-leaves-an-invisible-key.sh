#!/usr/bin/env bash
# etcd 3.7.4: `etcdutl snapshot restore --bump-revision` leaves a key that no client can see or delete.
#
# Expected: after all keys are deleted and compacted, `etcdutl snapshot status` counts none.
# Seen: it counts one. The restore adds a record with an empty key, which outlasts deletes and compactions.
#
# Needs Go 1.26 and its module proxy. Exits with 0 as long as it is so.
set -euo pipefail
folder=$(mktemp -d)
trap 'kill $(jobs -p); wait; rm -rf "$folder"' EXIT
cd "$folder"
go mod init finding 2>/dev/null
go get go.etcd.io/etcd/{server,etcdctl,etcdutl}/v3@v3.7.4 2>/dev/null
go build -o . go.etcd.io/etcd/{server,etcdctl,etcdutl}/v3
export ETCDCTL_ENDPOINTS=http://127.0.0.1:23793
start() {
    ./server --listen-client-urls $ETCDCTL_ENDPOINTS --advertise-client-urls $ETCDCTL_ENDPOINTS --listen-peer-urls http://127.0.0.1:0 "$@" 2>log &
    ./etcdctl --dial-timeout 20s --command-timeout 20s get ready
}

start
./etcdctl put a 1
./etcdctl snapshot save file 2>log
for bump in 0 1; do
    kill $! && wait
    ./etcdutl snapshot restore file --data-dir $bump --bump-revision $bump --mark-compacted=$bump 2>log
    start --data-dir $bump
    ./etcdctl del '' --from-key
    ./etcdctl compaction --physical $((3 + bump))
    ./etcdctl snapshot save empty 2>log
    ./etcdutl snapshot status empty -w json | grep "\"totalKey\":$bump,"
done

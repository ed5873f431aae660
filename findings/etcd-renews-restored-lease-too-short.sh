#!/usr/bin/env bash
# etcd 3.7.4: a lease whose remaining time was once stored is renewed to that time only, if lease checkpoints are off.
#
# Expected: a renewal that answers with TTL 1000 gives 1000 seconds.
# Seen: a snapshot of a cluster with the gate LeaseCheckpoint is restored with default flags. Each renewal answers 1000,
# and gives about 700. So the lease can end while its client counts on it. With the gate on again, a renewal gives 1000.
#
# Needs Go 1.26 and its module proxy. Takes six minutes, because etcd stores the time every five. Exits with 0 as long as it is so.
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

start --feature-gates=LeaseCheckpoint=true
lease=$(./etcdctl lease grant 1000 | cut -d' ' -f2)
sleep 305
./etcdctl snapshot save file 2>log
for pair in 'false:(69.|700)' 'true:99.'; do
    kill $! && wait
    ./etcdutl snapshot restore file --data-dir "${pair%:*}" 2>log
    start --data-dir "${pair%:*}" --feature-gates=LeaseCheckpoint="${pair%:*}"
    ./etcdctl lease keep-alive --once "$lease" | grep 'TTL(1000)'
    ./etcdctl lease timetolive "$lease" | grep -E "remaining\(${pair#*:}s\)"
done

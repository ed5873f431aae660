#!/usr/bin/env bash
# make-etcd.sh ETCD VERSION: writes etcd-VERSION.tar.gz with a snapshot, the file member/snap/db and the HashKV of that
# release of etcd. Needs etcdctl on the PATH.
set -euo pipefail
archive=$(realpath "$(dirname "$0")")/etcd-$2.tar.gz etcd=$(realpath "$1") folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
export ETCDCTL_ENDPOINTS=http://127.0.0.1:23791
"$etcd" --listen-client-urls $ETCDCTL_ENDPOINTS --advertise-client-urls $ETCDCTL_ENDPOINTS --listen-peer-urls http://127.0.0.1:0 2>log &
for n in $(seq 60); do etcdctl put "k$((n % 25))" "$(printf "%0$((n * 100))d" 0)"; done
etcdctl del k1 --prefix
etcdctl compaction --physical 62
etcdctl put leased 1 --lease "$(etcdctl lease grant 3600 | cut -d' ' -f2)"
etcdctl user add root:secret
etcdctl user grant-role root root
curl -fs $ETCDCTL_ENDPOINTS/v3/maintenance/alarm -d '{"action":"ACTIVATE","alarm":"NOSPACE"}'
etcdctl endpoint hashkv | awk -F', ' '{ printf $2 }' >hash
etcdctl snapshot save snapshot
kill $!
wait
tar --owner=0 --group=0 -czf "$archive" hash snapshot -C default.etcd/member/snap db

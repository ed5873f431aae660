#!/usr/bin/env bash
# make.sh PROGRAM VERSION: writes version-VERSION.tar.gz, a data directory with a checkpoint and a log after it.
# Run it once for each cluster version, with the release that has it. Needs etcdctl and curl.
# version-2-to-6.tar.gz is version-2.tar.gz after a start and a stop of release 0.2.0.
set -euo pipefail
program=$(realpath "$1") version=$2 here=$(realpath "$(dirname "$0")")
folder=$(mktemp -d)
cd "$folder"
export ETCDCTL_ENDPOINTS=http://127.0.0.1:23790
start() {
    "$program" --name one --data-dir data --listen-peer-urls http://127.0.0.1:23800 --log-level error --bcrypt-cost 4 \
        --listen-client-urls $ETCDCTL_ENDPOINTS --advertise-client-urls $ETCDCTL_ENDPOINTS "$@" &
}
trap 'kill $! 2>/dev/null || true; rm -r "$folder"' EXIT

start --snapshot-count 2
etcdctl user add root:secret-root
etcdctl auth enable
export ETCDCTL_USER=root:secret-root
etcdctl endpoint health
"$program" quota set a 1MB
etcdctl put leased 1 --lease "$(etcdctl lease grant 100000 | cut -d' ' -f2)"
for key in a b c a; do etcdctl put $key old; done
etcdctl put large "$(printf '%01000d' 7)"
etcdctl compaction 3
sleep 1
kill $! && wait

start
etcdctl del b
"$program" quota set-rate app 5
printf 'value("a") = "old"\n\nput a new\ndel c\n\n\n' | etcdctl txn
etcdctl endpoint hashkv -w json >hash.json
token=$(curl -sf $ETCDCTL_ENDPOINTS/v3/auth/authenticate -d '{"name":"root","password":"secret-root"}' | grep -oE '[a-zA-Z]{16}\.[0-9]+')
curl -sf $ETCDCTL_ENDPOINTS/v3/maintenance/alarm -H "Authorization: $token" -d '{"action":1,"memberID":7,"alarm":1}'
kill -9 $! && wait
find data -type f -size +1M -exec fallocate --dig-holes {} \;
tar --sparse --hole-detection=raw --owner 0 --group 0 --numeric-owner -czf "$here/version-$version.tar.gz" data hash.json

#!/usr/bin/env bash
# etcd 3.7.4: `/downgrade/enabled` on the peer port needs a quorum, unlike `/members` and `/version` beside it.
#
# Expected: like those two, it returns what the member knows locally, so that its status says nothing about the cluster.
# Seen: with a quorum it answers 200 and `false`. Without one it answers 500 and `failed linearized read`, after up to seven
# seconds, while the other two still answer 200. An election also ends it with a 500, whose reason is `leader changed`. So a
# process that has only a peer URL can use it to find out whether that cluster serves, if it tries again after that reason.
#
# Needs Go 1.26, its module proxy and curl. Exits with 0 as long as it is so.
set -euo pipefail
folder=$(mktemp -d)
trap 'kill -9 $(jobs -p); wait; rm -rf "$folder"' EXIT
cd "$folder"
go mod init finding 2>/dev/null
go get go.etcd.io/etcd/server/v3@v3.7.4 2>/dev/null
go build -o . go.etcd.io/etcd/server/v3
for number in 1 2; do
    peer=http://127.0.0.1:2381$number client=http://127.0.0.1:2371$number
    ./server --name m$number --initial-cluster m1=http://127.0.0.1:23811,m2=http://127.0.0.1:23812 \
        --listen-peer-urls $peer --initial-advertise-peer-urls $peer \
        --listen-client-urls $client --advertise-client-urls $client 2>log$number &
done
ask() { curl --silent --max-time 20 --write-out ' %{http_code}\n' "${@:2}" "http://127.0.0.1:23811/$1" | tr -d '\n'; }

ask downgrade/enabled --retry 10 --retry-all-errors | grep 'false 200$'
kill -9 $!
wait $! || true
ask downgrade/enabled | tee /dev/stderr | grep -x 'failed linearized read: .* 500'
ask members | grep -o ' 200$'
ask version | grep -o ' 200$'

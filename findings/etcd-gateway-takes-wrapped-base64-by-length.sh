#!/usr/bin/env bash
# etcd 3.7.4: whether the JSON gateway takes base64 with line breaks depends on the length of the value.
#
# Expected: what the `base64` command prints, wrapped at 76 letters, is always taken or never.
# Seen: it is taken if it has no padding, or if the number of line breaks is a multiple of four. So a script works for
# values of 99 and of 250 bytes, and gets status 400 for 100.
#
# Needs Go 1.26, its module proxy and curl. Exits with 0 as long as it is so.
set -euo pipefail
folder=$(mktemp -d)
trap 'kill $(jobs -p); wait; rm -rf "$folder"' EXIT
cd "$folder"
go mod init finding 2>/dev/null
go get go.etcd.io/etcd/{server,etcdctl}/v3@v3.7.4 2>/dev/null
go build -o server go.etcd.io/etcd/server/v3
url=http://127.0.0.1:23792
./server --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls http://127.0.0.1:0 2>log &
curl -fs --retry 6 --retry-all-errors $url/health >/dev/null

for pair in 99:200 100:400 250:200; do
    text=$(head -c "${pair%:*}" /dev/zero | base64)
    status=$(curl -s -o /dev/null -w '%{http_code}' $url/v3/kv/put -d "{\"key\":\"YQ==\",\"value\":\"${text//$'\n'/\\n}\"}")
    echo "${pair%:*} bytes: $status"
    [ "$status" = "${pair#*:}" ]
done

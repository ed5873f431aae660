#!/usr/bin/env bash
# etcdctl 3.7.4: `check datascale` does not use --cacert for the metrics that it reads.
#
# Expected: the TLS flags that work for every other command work for this one.
# Seen: with a private CA it ends with "certificate signed by unknown authority". With the same CA in SSL_CERT_FILE it passes.
#
# Needs Go 1.26, its module proxy and OpenSSL 3. Exits with 0 as long as it is so.
set -euo pipefail
folder=$(mktemp -d)
trap 'kill $(jobs -p); wait; rm -rf "$folder"' EXIT
cd "$folder"
go mod init finding 2>/dev/null
go get go.etcd.io/etcd/{server,etcdctl}/v3@v3.7.4 2>/dev/null
go build -o server go.etcd.io/etcd/server/v3
go build -o ctl go.etcd.io/etcd/etcdctl/v3
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=one -addext subjectAltName=IP:127.0.0.1 -keyout key -out cert 2>/dev/null
url=https://127.0.0.1:23791
./server --listen-client-urls $url --advertise-client-urls $url --listen-peer-urls http://127.0.0.1:0 \
    --cert-file cert --key-file key 2>log &
ctl() { ./ctl --endpoints $url --cacert cert --cert cert --key key --dial-timeout 20s --command-timeout 20s "$@" 2>&1 || true; }

ctl put a 1 | grep OK
ctl check datascale | grep 'unknown authority'
SSL_CERT_FILE=cert ctl check datascale | grep PASS

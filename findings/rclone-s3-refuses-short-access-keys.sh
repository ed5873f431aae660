#!/usr/bin/env bash
# rclone 1.73: `serve s3` starts with an access key ID of two characters, and then refuses every request that uses it.
#
# Expected: the key works, or the server does not start.
# Seen: 403 InvalidAccessKeyId for "id". The same request with "idx" succeeds.
#
# Needs micromamba and curl 7.75 or later. Exits with 0 as long as it is so.
set -euo pipefail
folder=$(mktemp -d)
trap 'kill $(jobs -p); rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/tool" --channel conda-forge rclone=1.73 >/dev/null
mkdir -p data/bucket
tool/bin/rclone serve s3 data --auth-key id,password --auth-key idx,password --addr 127.0.0.1:29517 2>log &

list() {
    curl --silent --retry 5 --retry-connrefused --aws-sigv4 aws:amz:us-east-1:s3 --user "$1:password" \
        -H x-amz-content-sha256:UNSIGNED-PAYLOAD http://127.0.0.1:29517/bucket
}
list idx | grep -o '<ListBucketResult'
list id | grep -o InvalidAccessKeyId

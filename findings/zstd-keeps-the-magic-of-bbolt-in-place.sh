#!/usr/bin/env bash
# bbolt 1.5.1 and zstd 1.5.7: a small database can have bbolt's magic number at the same offset after its compression.
#
# Expected: the four bytes at offset 16 tell a database, such as a snapshot of etcd, from a compressed one.
# Seen: with a value of 1,000 random bytes, zstd stores the literals raw, and its headers take the place of the zeros that
# it has removed. The compressed file then has `ed da 0c ed` at offset 16 too. With a value of zeros it does not, so tests
# with tidy data pass. A tool that looks for that number before it looks for zstd's does not unpack such a backup.
#
# Needs Go 1.26 with its module proxy, and micromamba. Exits with 0 as long as it is so.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --prefix "$folder/tools" --channel conda-forge zstd=1.5.7 >/dev/null
cat >main.go <<'END'
package main

import (
	"math/rand"
	"os"

	"go.etcd.io/bbolt"
)

func main() {
	value := make([]byte, 1000)
	if os.Args[1] == "random" {
		rand.New(rand.NewSource(1)).Read(value)
	}
	database, err := bbolt.Open(os.Args[1], 0o600, &bbolt.Options{PageSize: 4096})
	if err == nil {
		err = database.Update(func(tx *bbolt.Tx) error {
			bucket, err := tx.CreateBucket([]byte("key"))
			if err != nil {
				return err
			}
			return bucket.Put([]byte("k"), value)
		})
	}
	if err != nil || database.Close() != nil {
		os.Exit(1)
	}
}
END
go mod init finding 2>/dev/null
go get go.etcd.io/bbolt@v1.5.1 2>/dev/null
CGO_ENABLED=0 go build -o write .

at_16() { od -An -tx1 -j16 -N4 "$1"; }
for name in zeros random; do
    ./write $name
    tools/bin/zstd --quiet $name
    echo "$name:$(at_16 $name), compressed:$(at_16 $name.zst)"
done
[ "$(at_16 random.zst)" = "$(at_16 random)" ]
[ "$(at_16 zeros.zst)" != "$(at_16 zeros)" ]

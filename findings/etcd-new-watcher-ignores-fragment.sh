#!/usr/bin/env bash
# etcd 3.7.5: a new watcher that asks for fragments can get its first events in one oversized response.
#
# Expected: with fragment set, every response of several events is cut to fit --max-request-bytes plus 512 KiB, so a client
# with gRPC's default limit of 4 MiB can read any history.
# Seen: events that are ready before the watcher's "created" response has been sent are held back, and then sent uncut. On
# a quiet stream that is a rare race. On a stream whose client is behind, it happens to many of 20 new watchers: each gets
# six values of 1 MB in one response. A watcher that is created after the stream has drained gets fragments.
#
# Needs Go 1.26 and its module proxy, and a free port on the loopback interface. Exits with 0 as long as it is so.
set -euo pipefail
folder=$(mktemp -d)
trap 'chmod -R u+w "$folder"; rm -rf "$folder"' EXIT
cd "$folder"
cat >main.go <<'GO'
package main

import (
	"context"
	"fmt"
	"net/url"
	"os"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/server/v3/embed"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

const values, watchers = 6, 20

func check(err error) {
	if err != nil {
		fmt.Println("broken:", err)
		os.Exit(2)
	}
}

func create(stream pb.Watch_WatchClient, count int) {
	request := &pb.WatchCreateRequest{Key: []byte("k"), StartRevision: 2, Fragment: true}
	for range count {
		check(stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: request}}))
	}
}

// Reads all events of so many watchers, and counts the responses that have a whole history.
func uncut(stream pb.Watch_WatchClient, count int) (found int) {
	for left := count * values; left > 0; {
		response, err := stream.Recv()
		check(err)
		left -= len(response.Events)
		if len(response.Events) == values {
			found++
		}
	}
	return found
}

func main() {
	config := embed.NewConfig()
	config.Dir = os.Args[1]
	config.LogLevel = "fatal"
	any, _ := url.Parse("http://127.0.0.1:0")
	config.ListenClientUrls = []url.URL{*any}
	config.ListenPeerUrls = []url.URL{*any}
	server, err := embed.StartEtcd(config)
	check(err)
	<-server.Server.ReadyNotify()
	connection, err := grpc.NewClient(server.Clients[0].Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(16<<20)))
	check(err)
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Minute)
	defer cancel()
	for range values {
		_, err := pb.NewKVClient(connection).Put(ctx, &pb.PutRequest{Key: []byte("k"), Value: make([]byte, 1_000_000)})
		check(err)
	}
	stream, err := pb.NewWatchClient(connection).Watch(ctx)
	check(err)
	// The events of the first watcher fill the stream, because the client does not read yet.
	for _, count := range []int{1, watchers} {
		create(stream, count)
		time.Sleep(2 * time.Second)
	}
	behind := uncut(stream, 1+watchers)
	create(stream, 1)
	drained := uncut(stream, 1)
	fmt.Printf("etcd 3.7.5: uncut responses for %d of %d watchers on a full stream, and for %d of 1 on a drained one\n",
		behind, watchers, drained)
	if behind == 0 || drained != 0 {
		fmt.Println("this has changed")
		os.Exit(1)
	}
}
GO
export GOFLAGS=-mod=mod
go mod init finding 2>/dev/null
go get go.etcd.io/etcd/server/v3@v3.7.5 go.etcd.io/etcd/api/v3@v3.7.5 2>/dev/null
go run . "$folder/data"

#!/usr/bin/env bash
# go.etcd.io/etcd/client/v3 3.7.4: when a server cancels a running watch with a cancel_reason, the caller never learns it.
#
# Expected: a last response with Canceled set and an error, as the comment on WatchResponse.Canceled says of a watch that failed.
# Seen: the channel closes without a response. The same reason does arrive if the watch is refused at its creation.
# The server is a stub of the Watch service: this concerns other servers of the API, which cancel for reasons of their own.
#
# Needs Go 1.26 and its module proxy. Exits with 0 as long as it is so.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
cat >main.go <<'GO'
package main

import (
	"context"
	"fmt"
	"net"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
)

type stub struct{ pb.UnimplementedWatchServer }

func (stub) Watch(stream pb.Watch_WatchServer) error {
	request, _ := stream.Recv()
	running := string(request.GetCreateRequest().GetKey()) == "running"
	header := &pb.ResponseHeader{Revision: 1}
	if running {
		stream.Send(&pb.WatchResponse{Header: header, Created: true})
	}
	stream.Send(&pb.WatchResponse{Header: header, Created: !running, Canceled: true, CancelReason: "why"})
	<-stream.Context().Done()
	return nil
}

func main() {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		panic(err)
	}
	server := grpc.NewServer()
	pb.RegisterWatchServer(server, stub{})
	go server.Serve(listener)
	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()
	for _, key := range []string{"refused", "running"} {
		client, err := clientv3.NewFromURL(listener.Addr().String())
		if err != nil {
			panic(err)
		}
		var errors []error
		for response := range client.Watch(ctx, key) {
			errors = append(errors, response.Err())
		}
		fmt.Print(key, errors, " ")
	}
	fmt.Print("timeout=", ctx.Err() != nil)
}
GO
go mod init finding 2>/dev/null
go get go.etcd.io/etcd/client/v3@v3.7.4 2>/dev/null
seen=$(go run -mod=mod .)
if [ "$seen" != "refused[why] running[] timeout=false" ]; then
    echo "this has changed: $seen"
    exit 1
fi
echo "clientv3 3.7.4 tells the cancel_reason of a refused watch, and not that of a running one"

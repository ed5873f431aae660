// writer ENDPOINT PREFIX puts a new key ten times a second with etcd's client, and takes etcdctl's variables for TLS and the user.
// It prints the key and the revision of each acknowledged put, and errors on standard error.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	etcd "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const timeout = 5 * time.Second

func connect() *etcd.Client {
	config := etcd.Config{
		Endpoints: os.Args[1:2], Username: os.Getenv("ETCDCTL_USER"), Password: os.Getenv("ETCDCTL_PASSWORD"),
		DialTimeout: timeout, DialKeepAliveTime: 2 * timeout, DialKeepAliveTimeout: timeout, Logger: zap.NewNop(),
	}
	for ; ; time.Sleep(100 * time.Millisecond) {
		var err error
		if ca := os.Getenv("ETCDCTL_CACERT"); ca != "" {
			if config.TLS, err = (transport.TLSInfo{TrustedCAFile: ca}).ClientConfig(); err != nil {
				log.Fatal(err)
			}
		}
		client, err := etcd.New(config)
		if err == nil {
			return client
		}
		log.Println(err)
	}
}

func main() {
	client := connect()
	for number := 0; ; number++ {
		key := fmt.Sprint(os.Args[2], number)
		ctx, cancel := context.WithTimeout(context.Background(), timeout)
		if response, err := client.Put(ctx, key, ""); err != nil {
			log.Println(err)
		} else {
			fmt.Println(key, response.Header.Revision)
		}
		cancel()
		time.Sleep(100 * time.Millisecond)
	}
}

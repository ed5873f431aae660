// What the scenarios share: clients over TLS, and a user for each.
package scenarios

import (
	"context"
	"crypto/tls"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
)

var (
	lasting  = os.Getenv("METASTORE_CLIENTS_ENDPOINT")
	expiring = os.Getenv("METASTORE_CLIENTS_EXPIRING")
)

type scenario struct {
	*testing.T
	ctx      context.Context
	endpoint string
	root     *clientv3.Client
	// A user, its role, and the prefix of the keys that it may read and write.
	name string
}

// A change of users or roles outdates every JWT, so scenarios call Parallel only after their last one.
func begin(t *testing.T, endpoint string) *scenario {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	t.Cleanup(cancel)
	s := &scenario{T: t, ctx: ctx, endpoint: endpoint, name: t.Name()}
	s.root = s.byCertificate("root")
	s.ok(s.root.UserAdd(ctx, s.name, "secret"))
	s.ok(s.root.RoleAdd(ctx, s.name))
	both := clientv3.PermissionType(clientv3.PermReadWrite)
	s.ok(s.root.RoleGrantPermission(ctx, s.name, s.name, clientv3.GetPrefixRangeEnd(s.name), both))
	s.ok(s.root.UserGrantRole(ctx, s.name, s.name))
	return s
}

func (s *scenario) tls(certificate string) *tls.Config {
	file := func(name string) string { return filepath.Join(os.Getenv("METASTORE_CLIENTS_TLS"), name) }
	config, err := transport.TLSInfo{
		TrustedCAFile: file("ca.crt"), CertFile: file(certificate + ".crt"), KeyFile: file(certificate + ".key"),
	}.ClientConfig()
	s.ok(config, err)
	return config
}

func (s *scenario) connect(certificate, user, password string) (*clientv3.Client, error) {
	client, err := clientv3.New(clientv3.Config{
		Endpoints: []string{s.endpoint}, TLS: s.tls(certificate), Username: user, Password: password,
		DialTimeout: 10 * time.Second, Logger: zap.NewNop(),
	})
	if err == nil {
		s.Cleanup(func() { client.Close() })
	}
	return client, err
}

func (s *scenario) byCertificate(name string) *clientv3.Client {
	client, err := s.connect(name, "", "")
	s.ok(client, err)
	return client
}

func (s *scenario) login() *clientv3.Client {
	client, err := s.connect("nobody", s.name, "secret")
	s.ok(client, err)
	return client
}

// Waits until the tokens issued so far have expired, and checks that with a newer one.
func (s *scenario) outliveTokens() {
	s.Helper()
	// Plain gRPC, since the client would repeat the refused call for seconds.
	secure := grpc.WithTransportCredentials(credentials.NewTLS(s.tls("nobody")))
	connection, err := grpc.NewClient(strings.TrimPrefix(s.endpoint, "https://"), secure)
	s.ok(connection, err)
	defer connection.Close()
	login, err := s.root.Authenticate(s.ctx, s.name, "secret")
	s.ok(login, err)
	time.Sleep(4 * time.Second)
	ctx := metadata.AppendToOutgoingContext(s.ctx, "token", login.Token)
	_, err = pb.NewKVClient(connection).Range(ctx, &pb.RangeRequest{Key: []byte(s.name)})
	s.is(rpctypes.Error(err), rpctypes.ErrInvalidAuthToken)
}

func (s *scenario) watch(client *clientv3.Client) clientv3.WatchChan {
	s.Helper()
	watch := client.Watch(s.ctx, s.name, clientv3.WithCreatedNotify())
	if first := next(s, watch); !first.Created || first.Err() != nil {
		s.Fatalf("the watch was not created: %v", first.Err())
	}
	return watch
}

// Checks that these values come next.
func (s *scenario) sees(watch clientv3.WatchChan, values ...string) {
	s.Helper()
	for len(values) > 0 {
		response := next(s, watch)
		s.check(len(response.Events) > 0, "the watch ended", response.Err())
		for _, event := range response.Events {
			s.check(len(values) > 0 && string(event.Kv.Value) == values[0], "expected", values, "got", event)
			values = values[1:]
		}
	}
}

// A lease with one key.
func (s *scenario) lease(client *clientv3.Client, key string, seconds int64) clientv3.LeaseID {
	s.Helper()
	lease, err := client.Grant(s.ctx, seconds)
	s.ok(lease, err)
	s.ok(client.Put(s.ctx, key, "leased", clientv3.WithLease(lease.ID)))
	return lease.ID
}

func (s *scenario) holds(client *clientv3.Client, value string) {
	s.Helper()
	got, err := client.Get(s.ctx, s.name)
	s.ok(got, err)
	s.check(len(got.Kvs) == 1 && string(got.Kvs[0].Value) == value, "expected", value, "got", got.Kvs)
}

// The next value, or the zero value of a channel that was closed.
func next[T any](s *scenario, channel <-chan T) (value T) {
	s.Helper()
	select {
	case value = <-channel:
	case <-time.After(5 * time.Second):
		s.Fatal("nothing came")
	}
	return value
}

func (s *scenario) ok(_ any, err error) {
	s.Helper()
	s.is(err, nil)
}

func (s *scenario) denied(_ any, err error) {
	s.Helper()
	s.is(err, rpctypes.ErrPermissionDenied)
}

func (s *scenario) is(err, expected error) {
	s.Helper()
	s.check(errors.Is(err, expected), "expected", expected, "got", err)
}

func (s *scenario) check(holds bool, words ...any) {
	s.Helper()
	if !holds {
		s.Fatal(words...)
	}
}

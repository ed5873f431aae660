// Where MetaStore means to differ from etcd.
package scenarios

import (
	"strconv"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

func TestSecondWatchAfterExpiry(t *testing.T) {
	s := begin(t, expiring)
	t.Parallel()
	client := s.login()
	first := s.watch(client)
	s.outliveTokens()
	second := s.watch(client)
	s.ok(s.root.Put(s.ctx, s.name, "1"))
	s.sees(first, "1")
	s.sees(second, "1")
}

func TestWatchEndsWithItsPermission(t *testing.T) {
	s := begin(t, lasting)
	watch := s.watch(s.login())
	s.ok(s.root.RoleRevokePermission(s.ctx, s.name, s.name, clientv3.GetPrefixRangeEnd(s.name)))
	s.ok(s.root.Put(s.ctx, s.name, "hidden"))
	for response := range watch {
		s.check(len(response.Events) == 0, "the watch went on:", response.Events)
	}
	s.is(s.ctx.Err(), nil)
}

func TestWatchGoesOnThroughAuthEnable(t *testing.T) {
	watchThroughAuthEnable(t, "nameless")
}

// Until the client has a token, its stream is that of the common name, which may read nothing.
func TestWatchWithCommonNameGoesOnThroughAuthEnable(t *testing.T) {
	watchThroughAuthEnable(t, "nobody")
}

func watchThroughAuthEnable(t *testing.T, certificate string) {
	s := begin(t, lasting)
	s.ok(s.root.AuthDisable(s.ctx))
	// The other scenarios need it, also if this one fails.
	defer s.root.AuthEnable(s.ctx)
	client, err := s.connect(certificate, s.name, "secret")
	s.ok(client, err)
	watch := s.watch(client)
	var values []string
	for n := range 20 {
		if n == 10 {
			s.ok(s.root.AuthEnable(s.ctx))
		}
		values = append(values, strconv.Itoa(n))
		s.ok(s.root.Put(s.ctx, s.name, values[n]))
	}
	s.sees(watch, values...)
	// The stream has a user by now.
	s.watch(client)
}

func TestDeniedKeepAliveCostsOnlyThatLease(t *testing.T) {
	s := begin(t, lasting)
	t.Parallel()
	client := s.login()
	s.ok(client.KeepAlive(s.ctx, s.lease(client, s.name, 3)))
	denied, err := client.KeepAlive(s.ctx, s.lease(s.root, "other", 60))
	s.ok(denied, err)
	s.check(next(s, denied) == nil, "the lease of another was renewed")
	time.Sleep(4 * time.Second)
	s.holds(client, "leased")
}

// Authentication over TLS, as etcd has it.
package scenarios

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

func TestLogin(t *testing.T) {
	s := begin(t, lasting)
	client := s.login()
	s.ok(client.Put(s.ctx, s.name, "1"))
	s.holds(client, "1")
}

func TestWrongPassword(t *testing.T) {
	s := begin(t, lasting)
	for _, user := range []string{s.name, "unknown"} {
		_, err := s.connect("nobody", user, "wrong")
		s.is(err, rpctypes.ErrAuthFailed)
	}
}

func TestUsersAndRoles(t *testing.T) {
	s := begin(t, lasting)
	user, err := s.root.UserGet(s.ctx, s.name)
	s.check(err == nil && slices.Equal(user.Roles, []string{s.name}), user, err)
	role, err := s.root.RoleGet(s.ctx, s.name)
	s.check(err == nil && len(role.Perm) == 1 && string(role.Perm[0].Key) == s.name, role, err)
	s.ok(s.root.UserChangePassword(s.ctx, s.name, "new"))
	client, err := s.connect("nobody", s.name, "new")
	s.ok(client, err)
	s.ok(s.root.RoleDelete(s.ctx, s.name))
	s.denied(client.Get(s.ctx, s.name))
	s.ok(s.root.UserDelete(s.ctx, s.name))
	_, err = s.root.UserGet(s.ctx, s.name)
	s.is(err, rpctypes.ErrUserNotFound)
}

func TestPermissionDenied(t *testing.T) {
	s := begin(t, lasting)
	client := s.login()
	s.denied(client.Get(s.ctx, "other"))
	s.denied(client.Put(s.ctx, "other", "1"))
	s.denied(client.Txn(s.ctx).Else(clientv3.OpDelete("other")).Commit())
	s.denied(client.RoleAdd(s.ctx, "other"))
	response := next(s, client.Watch(s.ctx, "other"))
	s.check(strings.Contains(fmt.Sprint(response.Err()), "permission denied"), response.Err())
}

func TestCommonNameIsTheUser(t *testing.T) {
	s := begin(t, lasting)
	s.ok(s.root.UserAddWithOptions(s.ctx, "carol", "", &clientv3.UserAddOptions{NoPassword: true}))
	s.ok(s.root.UserGrantRole(s.ctx, "carol", s.name))
	carol := s.byCertificate("carol")
	s.ok(carol.Put(s.ctx, s.name, "1"))
	s.denied(carol.Put(s.ctx, "other", "1"))
	s.denied(s.byCertificate("nobody").Get(s.ctx, s.name))
}

func TestLoginAgainAfterExpiry(t *testing.T) {
	s := begin(t, expiring)
	t.Parallel()
	client := s.login()
	s.ok(client.Put(s.ctx, s.name, "1"))
	s.outliveTokens()
	s.holds(client, "1")
}

func TestWatchOutlivesItsToken(t *testing.T) {
	s := begin(t, expiring)
	t.Parallel()
	watch := s.watch(s.login())
	s.ok(s.root.Put(s.ctx, s.name, "1"))
	s.outliveTokens()
	s.ok(s.root.Put(s.ctx, s.name, "2"))
	s.sees(watch, "1", "2")
}

func TestKeepAlive(t *testing.T) {
	s := begin(t, lasting)
	t.Parallel()
	client := s.login()
	s.ok(client.KeepAlive(s.ctx, s.lease(client, s.name, 3)))
	time.Sleep(4 * time.Second)
	s.holds(client, "leased")
}

func TestLock(t *testing.T) {
	s := begin(t, lasting)
	mutex := func() *concurrency.Mutex {
		session, err := concurrency.NewSession(s.login())
		s.ok(session, err)
		return concurrency.NewMutex(session, s.name)
	}
	first, second := mutex(), mutex()
	s.is(first.Lock(s.ctx), nil)
	s.is(second.TryLock(s.ctx), concurrency.ErrLocked)
	locked := make(chan error, 1)
	go func() { locked <- second.Lock(s.ctx) }()
	time.Sleep(200 * time.Millisecond)
	s.check(len(locked) == 0, "the second did not wait")
	s.is(first.Unlock(s.ctx), nil)
	s.is(next(s, locked), nil)
}

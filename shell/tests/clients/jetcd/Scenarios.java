import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.lease.LeaseKeepAliveResponse;
import io.etcd.jetcd.options.PutOption;
import io.etcd.jetcd.options.WatchOption;
import io.etcd.jetcd.support.Observers;
import io.etcd.jetcd.watch.WatchEvent;
import java.util.List;
import java.util.concurrent.LinkedBlockingQueue;

/** Authentication over TLS. */
class Scenarios extends Runner {
  static final ByteSequence VALUE = bytes("1");
  static final ByteSequence OTHER = bytes("other");
  static final String DENIED = "permission denied";

  public static void main(String[] arguments) throws Exception {
    scenario("a user logs in", LASTING, (s, root) -> {
      var keys = s.login("secret").getKVClient();
      keys.put(s.name(), VALUE).get();
      equal(keys.get(s.name()).get().getKvs().get(0).getValue(), VALUE);
    });

    scenario("a wrong password is refused", LASTING, (s, root) ->
        refused(s.login("wrong").getKVClient().get(s.name()), "authentication failed"));

    scenario("users and roles are read, changed and deleted", LASTING, (s, root) -> {
      var auth = root.getAuthClient();
      equal(auth.userGet(s.name()).get().getRoles(), List.of(s.name().toString()));
      equal(auth.roleGet(s.name()).get().getPermissions().get(0).getKey(), s.name());
      auth.userChangePassword(s.name(), bytes("new")).get();
      var keys = s.login("new").getKVClient();
      keys.get(s.name()).get();
      auth.roleDelete(s.name()).get();
      refused(keys.get(s.name()), DENIED);
      auth.userDelete(s.name()).get();
      refused(auth.userGet(s.name()), "user name not found");
    });

    scenario("what is not granted is denied", LASTING, (s, root) -> {
      var client = s.login("secret");
      refused(client.getKVClient().get(OTHER), DENIED);
      refused(client.getKVClient().put(OTHER, VALUE), DENIED);
      refused(client.getAuthClient().roleAdd(OTHER), DENIED);
    });

    scenario("the common name is the user", LASTING, (s, root) -> {
      root.getAuthClient().userAdd(bytes("carol"), bytes("unused")).get();
      root.getAuthClient().userGrantRole(bytes("carol"), s.name()).get();
      var keys = s.certificate("carol").build().getKVClient();
      keys.put(s.name(), VALUE).get();
      refused(keys.get(OTHER), DENIED);
      refused(s.certificate("nobody").build().getKVClient().get(s.name()), DENIED);
    });

    scenario("a client logs in again when its token has expired", EXPIRING, (s, root) -> {
      var reader = s.login("secret").getKVClient();
      var writer = s.login("secret").getKVClient();
      reader.get(s.name()).get();
      writer.get(s.name()).get();
      Thread.sleep(3500);
      writer.put(s.name(), VALUE).get();
      equal(reader.get(s.name()).get().getCount(), 1L);
    });

    scenario("a user watches", LASTING, (s, root) -> {
      var revision = root.getKVClient().put(s.name(), VALUE).get().getHeader().getRevision();
      var from = WatchOption.builder().withRevision(revision).build();
      var events = new LinkedBlockingQueue<WatchEvent>();
      try (var watch = s.login("secret").getWatchClient().watch(s.name(), from, it -> events.addAll(it.getEvents()))) {
        equal(events.take().getKeyValue().getValue(), VALUE);
        root.getKVClient().delete(s.name()).get();
        equal(events.take().getEventType(), WatchEvent.EventType.DELETE);
      }
    });

    scenario("a user keeps a lease alive", LASTING, (s, root) -> {
      var client = s.login("secret");
      var leases = client.getLeaseClient();
      var lease = leases.grant(60).get().getID();
      client.getKVClient().put(s.name(), VALUE, PutOption.builder().withLeaseId(lease).build()).get();
      var renewals = new LinkedBlockingQueue<LeaseKeepAliveResponse>();
      try (var kept = leases.keepAlive(lease, Observers.observer(renewals::add))) {
        equal(renewals.take().getTTL(), 60L);
      }
      leases.revoke(lease).get();
      equal(root.getKVClient().get(s.name()).get().getCount(), 0L);
    });

    scenario("a user holds a lock", LASTING, (s, root) -> {
      var client = s.login("secret");
      var locks = client.getLockClient();
      var leases = client.getLeaseClient();
      var first = locks.lock(s.name(), leases.grant(60).get().getID()).get();
      var second = locks.lock(s.name(), leases.grant(60).get().getID());
      Thread.sleep(200);
      equal(second.isDone(), false);
      locks.unlock(first.getKey()).get();
      locks.unlock(second.get().getKey()).get();
      refused(locks.lock(OTHER, leases.grant(60).get().getID()), DENIED);
    });

    finish(arguments[0]);
  }
}

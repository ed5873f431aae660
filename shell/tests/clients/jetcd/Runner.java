import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.ClientBuilder;
import io.etcd.jetcd.auth.Permission;
import io.etcd.jetcd.options.OptionsUtil;
import java.io.File;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeUnit;

/** Runs scenarios, each with a user of its own, and writes how they ended. */
class Runner {
  static final String LASTING = System.getenv("METASTORE_CLIENTS_ENDPOINT");
  static final String EXPIRING = System.getenv("METASTORE_CLIENTS_EXPIRING");
  private static final List<String> ENDS = new ArrayList<>();

  interface Act {
    void run(Scenario scenario, Client root) throws Exception;
  }

  /** The name is that of a user, of its role, and the prefix of the keys that it may read and write. */
  record Scenario(ByteSequence name, String endpoint) {
    ClientBuilder certificate(String owner) throws Exception {
      var folder = System.getenv("METASTORE_CLIENTS_TLS");
      return Client.builder().endpoints(endpoint).authority("localhost").sslContext(tls -> tls
          .trustManager(new File(folder, "ca.crt"))
          .keyManager(new File(folder, owner + ".crt"), new File(folder, owner + ".key")));
    }

    Client login(String password) throws Exception {
      return certificate("nobody").user(name).password(bytes(password)).build();
    }
  }

  static void scenario(String title, String endpoint, Act act) {
    var name = bytes(title);
    var task = new FutureTask<Void>(() -> {
      var scenario = new Scenario(name, endpoint);
      var root = scenario.certificate("root").build();
      var auth = root.getAuthClient();
      auth.roleAdd(name).get();
      auth.roleGrantPermission(name, name, OptionsUtil.prefixEndOf(name), Permission.Type.READWRITE).get();
      auth.userAdd(name, bytes("secret")).get();
      auth.userGrantRole(name, name).get();
      act.run(scenario, root);
      return null;
    });
    new Thread(task).start();
    var end = "passed ";
    try {
      task.get(30, TimeUnit.SECONDS);
    } catch (Exception error) {
      error.printStackTrace();
      end = "failed ";
    }
    System.out.println(end + title);
    ENDS.add(end + title);
  }

  /** Ends the process, and with it every client. */
  static void finish(String file) throws Exception {
    ENDS.add("ended " + ENDS.size());
    try {
      Files.write(Path.of(file), ENDS);
    } finally {
      System.exit(0);
    }
  }

  static ByteSequence bytes(String text) {
    return ByteSequence.from(text, StandardCharsets.UTF_8);
  }

  static void equal(Object got, Object expected) {
    if (!expected.equals(got)) {
      throw new AssertionError("expected " + expected + ", got " + got);
    }
  }

  static void refused(Future<?> call, String words) throws Exception {
    try {
      throw new AssertionError("expected " + words + ", got " + call.get());
    } catch (ExecutionException error) {
      for (Throwable cause = error; cause != null; cause = cause.getCause()) {
        if (cause.toString().contains(words)) {
          return;
        }
      }
      throw error;
    }
  }
}

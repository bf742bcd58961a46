import static java.nio.charset.StandardCharsets.UTF_8;

import io.etcd.jetcd.ByteSequence;
import io.etcd.jetcd.Client;
import io.etcd.jetcd.ClientBuilder;
import io.etcd.jetcd.KV;
import io.etcd.jetcd.Watch;
import io.etcd.jetcd.lease.LeaseKeepAliveResponse;
import io.etcd.jetcd.support.Observers;
import io.etcd.jetcd.watch.WatchEvent;
import io.etcd.jetcd.watch.WatchResponse;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Supplier;
import java.util.stream.Stream;

/**
 * The application of jetcd in the parity suite. ../../journal.rs describes its output.
 *
 * <p>Arguments: NAME ENDPOINT[,ENDPOINT...]
 */
final class Main {
  private static final long LEASE_SECONDS = 30;

  private final String name;
  private final Client client;
  private final KV kv;
  private final AtomicLong calls = new AtomicLong();

  private Main(String name, String endpoints) {
    this.name = name;
    ClientBuilder builder = Client.builder().endpoints(endpoints.split(","));
    String user = System.getenv("APP_USER");
    if (user != null) {
      builder.user(bytes(user)).password(bytes(System.getenv("APP_PASSWORD")));
    }
    client = builder.build();
    kv = client.getKVClient();
  }

  private static void say(String text) {
    IO.println(System.currentTimeMillis() + " " + text.replace('\n', ' '));
  }

  private static ByteSequence bytes(String text) {
    return ByteSequence.from(text, UTF_8);
  }

  private CompletableFuture<Void> call(Supplier<CompletableFuture<?>> request) {
    long number = calls.incrementAndGet();
    say("call " + number);
    return request
        .get()
        .handle((_, error) -> error == null ? "ok %d".formatted(number)
            : "failed %d %s".formatted(number, error.getMessage()))
        .thenAccept(Main::say);
  }

  // The library reports errors that it recovers from as well, so an error is no loss yet.
  private void holdLock() throws InterruptedException, ExecutionException {
    long lease = client.getLeaseClient().grant(LEASE_SECONDS).get().getID();
    client.getLeaseClient().keepAlive(lease, Observers.<LeaseKeepAliveResponse>builder()
        .onError(error -> say("note " + error))
        .onCompleted(() -> say("lost lock the keep-alives have ended"))
        .build());
    ByteSequence key = client.getLockClient().lock(bytes(name + "/lock"), lease).get().getKey();
    say("holds lock " + key.toString(UTF_8));
  }

  private void holdWatch() {
    client.getWatchClient().watch(bytes("marker"), Watch.listener(
        this::onResponse, error -> say("note " + error), () -> say("lost watch it has ended")));
    say("holds watch");
  }

  private void onResponse(WatchResponse response) {
    for (WatchEvent event : response.getEvents()) {
      String value = event.getKeyValue().getValue().toString(UTF_8);
      say("event " + value);
      if (value.equals(name)) {
        new Thread(this::burst).start();
      }
    }
  }

  private void burst() {
    ByteSequence value = bytes("x".repeat(1_000_000));
    Stream.generate(() -> call(() -> kv.put(bytes(name + "/large"), value)))
        .limit(150)
        .toList()
        .forEach(CompletableFuture::join);
    say("burst");
  }

  static void main(String[] args) throws InterruptedException, ExecutionException {
    Main application = new Main(args[0], args[1]);
    application.holdLock();
    application.holdWatch();
    ByteSequence key = bytes(args[0] + "/key");
    while (true) {
      application.call(() -> application.kv.put(key, bytes("value")));
      Thread.sleep(100);
      application.call(() -> application.kv.get(key));
      Thread.sleep(100);
    }
  }
}

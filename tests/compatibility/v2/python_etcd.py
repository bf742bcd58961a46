"""What python-etcd gets of a member; the output must be that with etcd."""

import sys
import threading

import etcd
import etcd.auth

host, port = sys.argv[1].split(":")
client = etcd.Client(host=host, port=int(port), read_timeout=30)


def show(result):
    children = sorted((c.key, c.value, c.dir) for c in result.children)
    print(result.action, result.key, result.value, result.dir, result.createdIndex,
          result.modifiedIndex, children)


def refused(call):
    try:
        call()
        print("not refused")
    except etcd.EtcdException as error:
        print(type(error).__name__, error)


show(client.write("/app/name", "first"))
show(client.write("/app/name", "second", prevValue="first"))
refused(lambda: client.write("/app/name", "third", prevValue="first"))
refused(lambda: client.write("/app/name", "third", prevExist=False))
refused(lambda: client.read("/nothing"))
refused(lambda: client.write("/app", "a value"))
show(client.write("/queue", "one", append=True))
show(client.write("/queue", "two", append=True))
show(client.read("/queue", recursive=True, sorted=True))
show(client.write("/dir", None, dir=True))
refused(lambda: client.delete("/queue", dir=True))
print(client.write("/short", "x", ttl=100).ttl in (99, 100))
print(client.refresh("/short", ttl=200).ttl in (199, 200))

seen = []
watcher = threading.Thread(target=lambda: seen.append(client.watch("/app", recursive=True, timeout=30)))
watcher.start()
index = client.read("/app/name").modifiedIndex
while not seen:
    client.write("/app/name", "watched")
    watcher.join(0.1)
print(seen[0].key, seen[0].value)
show(client.watch("/app/name", index=index))

lock = etcd.Lock(client, "job")
print(lock.acquire(blocking=True, lock_ttl=30), lock.is_acquired)
lock.release()
print(lock.is_acquired)
client.delete("/queue", recursive=True)
refused(lambda: client.read("/queue"))
print(len(client.machines), len(client.members), sorted(client.leader) != [])

root = etcd.auth.EtcdUser(client, "root")
root.password = "secret"
root.write()
role = etcd.auth.EtcdRole(client, "reader")
role.grant("/app/*", "R")
role.write()
print(sorted(etcd.auth.EtcdRole(client, "reader").acls.items()))

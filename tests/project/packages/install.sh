#!/bin/sh
# Installs, upgrades and removes the Debian package $1 in a copy of this machine's file system below the folder $2. The
# test calls it in name spaces of its own, so that mounts and ports end with it.
set -eu

mount -t tmpfs -o size=256m tmpfs "$2"
mkdir "$2/changes" "$2/work" "$2/root"
mount -t overlay overlay -o "lowerdir=/,upperdir=$2/changes,workdir=$2/work" "$2/root"
mount -t proc proc "$2/root/proc"
mount --bind /dev "$2/root/dev"
mkdir -p "$2/root/tmp"
cp "$1" "$2/root/tmp/quorate.deb"

exec chroot "$2/root" sh -eu <<'STEPS'
export LC_ALL=C TMPDIR=/tmp
package() { dpkg --no-triggers --force-unsafe-io "$@"; }
fail() { echo "FAILED: $1"; exit 1; }
wants=/etc/systemd/system/multi-user.target.wants/quorate.service

# Runs a server on port 2379 until `close_port`.
take_port() {
    : >/tmp/listens
    python3 -c '
import socket, time
taken = socket.create_server(("", 2379))
print("listens", flush=True)
time.sleep(60)' >/tmp/listens &
    server=$!
    until grep -q listens /tmp/listens; do sleep 0.05; done
}
close_port() {
    kill "$server"
    wait "$server" || true
}

echo "== beside a server on port 2379"
take_port
package --install /tmp/quorate.deb | tee /tmp/said
grep -q 'port 2379 or 2380 is in use' /tmp/said || fail "the server on etcd's port is not noticed"
[ ! -e "$wants" ] || fail "the service would start beside the other server"
close_port
package --purge quorate

echo "== with the data of an etcd that does not run"
rm -rf /var/lib/etcd /var/lib/quorate
mkdir -p /var/lib/etcd/default/member
package --install /tmp/quorate.deb | tee /tmp/said
grep -q '/var/lib/etcd/default/member has the data of an etcd' /tmp/said || fail "the data of etcd is not noticed"
[ ! -e "$wants" ] || fail "an empty member would take the place of etcd"
package --purge quorate
rm -r /var/lib/etcd

echo "== a new installation"
package --install /tmp/quorate.deb
[ "$(stat -c '%U %G %a' /var/lib/quorate)" = 'quorate quorate 700' ] || fail "the data directory is not the service's own"
[ -e "$wants" ] || fail "the service does not start with the machine"
echo acknowledged >/var/lib/quorate/data
echo '# changed by the operator' >>/etc/quorate/quorate.yml

echo "== an unattended upgrade to a package with another configuration"
dpkg-deb --raw-extract /tmp/quorate.deb /tmp/next
echo '# changed by the release' >>"$(find /tmp/next -name quorate.yml -not -path '*/doc/*')"
sed -i /quorate.yml/d /tmp/next/DEBIAN/md5sums
dpkg-deb --root-owner-group -Znone --build /tmp/next /tmp/next.deb
package --install /tmp/next.deb </dev/null
grep -q 'changed by the operator' /etc/quorate/quorate.yml || fail "the upgrade replaces the configuration"
[ -e "$wants" ] || fail "the upgrade disables the service"
grep -q acknowledged /var/lib/quorate/data || fail "the upgrade loses data"
dpkg --verify quorate | grep . && fail "files differ from the package"

echo "== a removal"
package --remove quorate
[ ! -e /usr/bin/quorate ] || fail "the program stays"
[ -e /etc/quorate/quorate.yml ] || fail "the removal deletes the configuration"
grep -q acknowledged /var/lib/quorate/data || fail "the removal deletes data"

echo "== an installation after the removal, beside a server on port 2379"
take_port
package --install /tmp/quorate.deb
[ ! -L "$wants" ] || fail "the service would start beside the server that took its place"
close_port
package --remove quorate

echo "== an installation after the removal"
package --install /tmp/quorate.deb | tee /tmp/said
grep -q 'To start the member' /tmp/said || fail "it is taken for an upgrade, which starts no service"
[ -e "$wants" ] || fail "the service does not start with the machine any more"
grep -q 'changed by the operator' /etc/quorate/quorate.yml || fail "it replaces the configuration"

echo "== a purge"
package --purge quorate
[ ! -e /etc/quorate ] || fail "the configuration stays"
[ ! -e "$wants" ] || fail "the service stays"
grep -q acknowledged /var/lib/quorate/data || fail "the purge deletes data"
[ "$(stat -c %U /var/lib/quorate)" = quorate ] || fail "the data has lost its owner"
echo "all steps done"
STEPS

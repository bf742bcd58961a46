#!/usr/bin/env bash
# Installs, uses, upgrades and removes the Debian package $2 on a copy of this machine that runs systemd, below the new
# folder $1. The upgrade begins at the package $3. Without $3, it begins at the same content with a lower version. Each
# step prints the seconds since its begin. Commands that the pages in docs/operations/ have are taken from there.
#
# $PROGRAM is a file that the copy has as /opt/program. The copy has no network but its own loopback device.
set -euo pipefail
folder=$1 package=$2 older=${3:-}
pages=$(dirname "$0")/../../../docs/operations

mkdir "$folder"
mount -t tmpfs -o size=2g tmpfs "$folder"
mkdir "$folder/changes" "$folder/work" "$folder/root"
mount -t overlay overlay -o "lowerdir=/,upperdir=$folder/changes,workdir=$folder/work" "$folder/root"
end() {
    kill "$machine" 2>/dev/null && wait "$machine" || true
    umount "$folder/root" "$folder"
}
trap end EXIT

# From outside, a link such as /var/lib/etcd -> /data/etcd would lead out of the copy, to the files of this machine. A link to a
# file of this test shows whether that happens.
mkdir "$folder/outside" && touch "$folder/outside/file"
chroot "$folder/root" ln -s "$(realpath "$folder/outside")" /etc/systemd/system/outside.wants
chroot "$folder/root" bash -euo pipefail <<'CLEAR'
# Only what every machine runs, and what the package brings.
rm -f /etc/systemd/system/*.wants/* /etc/rc?.d/*
# Images of containers have the first two: packages start no service, and apt reads all its lists each time. The others
# make each installation slower.
rm -f /usr/sbin/policy-rc.d /etc/apt/apt.conf.d/{docker-clean,20packagekit,50appstream} \
    /var/lib/man-db/auto-update
# The copy has no network, so apt would read the lists of a distribution in vain.
rm -f /var/lib/apt/lists/*_* /var/cache/apt/*.bin
# The service stays off beside the data of an etcd.
rm -rf /var/lib/etcd/{,*/}member
: >/etc/machine-id
rm /etc/systemd/system/outside.wants
CLEAR
[[ -e $folder/outside/file ]] || { echo "FAILED: a file outside the copy is deleted"; exit 1; }
mkdir -p "$folder/root/packages"
cp "$package" "$folder/root/packages/quorate.deb"
if [[ $older ]]; then
    cp "$older" "$folder/root/packages/older.deb"
else
    dpkg-deb --raw-extract "$package" "$folder/older"
    sed -i 's/^Version: .*/Version: 0.0.1/' "$folder/older/DEBIAN/control"
    dpkg-deb --root-owner-group -Znone --build "$folder/older" "$folder/root/packages/older.deb" >/dev/null
fi
grep --only-matching --max-count=1 'apt install ./quorate_VERSION_amd64.deb' "$pages/upgrade.md" |
    sed 's/_VERSION_amd64//' >"$folder/root/packages/upgrade"
# The first commands of page $1 behind the line that begins with $2. Fails if there are none.
commands() { sed "1,/^$2/d" "$pages/$1" | sed '1,/^```sh$/d; /^```$/,$d' | grep .; }
commands snapshots.md '## Scheduled snapshots' >"$folder/root/packages/backup"
commands network.md 'The Debian package has this command' >"$folder/root/packages/proxy"
commands migration.md '#### 1. ' >"$folder/root/packages/unit"
commands migration.md '#### 2. ' >"$folder/root/packages/takeover"
commands migration.md '#### 3. ' >"$folder/root/packages/purge"
fuse=()
[[ ! -c /dev/fuse ]] || fuse=(--bind=/dev/fuse)
systemd-nspawn --quiet --directory="$folder/root" --boot --private-network --register=no --keep-unit --machine=quorate-test \
    --console=pipe "${fuse[@]}" ${PROGRAM:+--bind-ro="$PROGRAM:/opt/program"} </dev/null >"$folder/console" 2>&1 &
machine=$!
inside() { nsenter --target "$(pgrep --parent $machine --exact systemd)" --all "$@"; }
for _ in {1..900}; do
    state=$(inside systemctl is-system-running 2>/dev/null) && break
    sleep 0.1
done
if [[ $state != running ]]; then
    cat "$folder/console"
    inside systemctl --failed || true
    echo "FAILED: the copy of the machine does not start: $state"
    exit 1
fi

inside env -i PATH=/usr/sbin:/usr/bin:/sbin:/bin LC_ALL=C DEBIAN_FRONTEND=noninteractive bash -euo pipefail <<'STEPS'
begin() { echo "== $1"; began=$EPOCHREALTIME; }
took() { awk "BEGIN { printf \"%6.2f s  %s\n\", $EPOCHREALTIME - $began, \"$1\" }"; }
fail() {
    echo "FAILED: $1"
    systemctl status --no-pager 'quorate*' || true
    journalctl --no-pager --lines=50 || true
    exit 1
}
# Runs apt, and shows only what the package says.
apt() {
    command apt-get --yes "$@" >/packages/said 2>&1 </dev/null || { cat /packages/said; fail "apt-get $*"; }
    grep '^quorate:' /packages/said || true
}

apt-get check --quiet=2
begin "a new installation"
apt install /packages/quorate.deb
took "installed, and the service is ready"
quorate ctl put greeting hello || fail "no put"
took "first put"
[ "$(ps -o user= -p "$(systemctl show --property=MainPID --value quorate)")" = quorate ] || fail "the wrong user"

begin "the units"
systemd-analyze verify quorate.service quorate-proxy.service quorate-backup.service quorate-backup.timer \
    quorate-verify.service quorate-verify.timer || fail "a unit"
systemd-analyze security quorate.service | tail -n 1
! systemctl show --property=After multi-user.target | grep -qw quorate.service || fail "a boot would wait for a quorum"

# Waits up to two minutes for a command to succeed.
eventually() {
    local end=$((SECONDS + 120))
    until "$@"; do
        ((SECONDS < end)) || return 1
        sleep 0.2
    done
}

begin "a reload"
file=/etc/quorate/quorate.yml
has_reloaded() { [ "$(journalctl --unit=quorate | grep -c 'reloaded the configuration file')" = "$1" ]; }
cp $file /packages/good.yml
before=$(systemctl show --property=MainPID --value quorate)
# The second line is worth a warning, which stops no reload.
printf 'log-level: debug\ngrpc-keepalive-timeout: 10\n' >>$file
systemctl reload quorate || fail "no reload"
eventually has_reloaded 1 || fail "the member has not reloaded"
echo 'backup_to: file:///mnt/quorate-backup/main' >>$file
! systemctl reload quorate || fail "the reload of a bad file succeeds"
cp /packages/good.yml $file
systemctl reload quorate || fail "no reload after a failed one"
eventually has_reloaded 2 || fail "the member has not reloaded twice"
[ "$(systemctl show --property=MainPID --value quorate)" = "$before" ] || fail "a reload ends the member"
took "reloaded, and refused a bad file"

begin "a backup mount"
share=/mnt/quorate-backup
restarts() { timeout 120 systemctl restart quorate && quorate ctl put beside "$1" || fail "no member beside $1"; }
has_backup() { compgen -G "$share/main/*" >/dev/null; }
cp /etc/quorate/quorate.yml /packages/plain.yml
printf 'quorate:\n  backup-to: file://%s/main\n' $share >>/etc/quorate/quorate.yml
mkdir -p $share
mount -t tmpfs -o uid="$(id -u quorate)",mode=700 tmpfs $share
restarts "a sound mount"
eventually has_backup || fail "no backup in $share"
systemctl stop quorate
umount $share
if [ -c /dev/fuse ]; then
    # Nobody reads the device, so each call hangs. Once it is closed, each call fails.
    exec 9<>/dev/fuse
    mount --internal-only -t fuse -o fd=9,rootmode=40000,user_id=0,group_id=0,allow_other silent $share
    restarts "a silent mount"
    exec 9>&-
    ! stat $share 2>/dev/null || fail "the mount is not dead"
    restarts "a dead mount"
    umount --lazy --no-canonicalize $share
fi
cp /packages/plain.yml /etc/quorate/quorate.yml
restarts "no mount"
took "the member starts beside each"

begin "a scheduled backup"
bash -ex /packages/backup || fail "no backup"
quorate utl snapshot status /var/backups/quorate/*.db || fail "the backup is no snapshot"
took "saved"

begin "a proxy"
editor() { sed -i 's/--endpoints=.*/--endpoints=127.0.0.1:2379/' "$1"; }
source /packages/proxy </dev/null
until quorate ctl --endpoints=localhost:23790 get greeting --print-value-only 2>/dev/null | grep -x hello; do
    systemctl --quiet is-active quorate-proxy || fail "the proxy ends"
    sleep 0.1
done
took "answers"
group=$(getent group quorate | cut -d: -f3)
grep -qw "$group" <(grep '^Groups:' "/proc/$(systemctl show --property=MainPID --value quorate-proxy)/status") ||
    fail "the proxy cannot read the keys of the group quorate"

begin "a removal"
apt remove quorate
! systemctl --quiet is-active quorate quorate-proxy || fail "a service still runs"
[ -d /var/lib/quorate/member ] || fail "the removal deletes data"
apt install /packages/quorate.deb
systemctl --quiet is-active quorate || fail "the service stays off after the removal"
systemctl --quiet is-active quorate-proxy || fail "the proxy stays off after the removal"
apt purge quorate
[ ! -e /etc/quorate/quorate.yml ] || fail "the configuration stays"
[ ! -L /etc/systemd/system/multi-user.target.wants/quorate-proxy.service ] || fail "the proxy stays enabled"
[ -d /var/lib/quorate/member ] || fail "the purge deletes data"
apt install /packages/quorate.deb
quorate ctl get greeting --print-value-only | grep -qx hello || fail "the data is lost"
took "removed, purged and installed again, with the data kept"
apt purge quorate
rm -r /var/lib/quorate

begin "an upgrade"
# The client of the new package, because the older package may have none.
dpkg-deb --fsys-tarfile /packages/quorate.deb | tar --extract --directory /packages ./usr/bin/quorate
client="/packages/usr/bin/quorate ctl"
apt install /packages/older.deb
echo "from $(dpkg-query --show quorate), $(quorate --version | grep quorate)"
for n in {1..100}; do echo "put key-$n value-$n"; done >/packages/puts
{ echo && cat /packages/puts && echo && echo; } | $client txn >/dev/null || fail "no puts"
before=$(systemctl show --property=MainPID --value quorate)
(cd /packages && source ./upgrade)
echo "to $(dpkg-query --show quorate), $(quorate --version | grep quorate)"
[ "$(systemctl show --property=MainPID --value quorate)" != "$before" ] || fail "the old program still runs"
[ "$($client get key- --prefix --print-value-only | grep -c value-)" = 100 ] || fail "the upgrade loses data"
$client put after upgrade || fail "no put after the upgrade"
took "upgraded, with the data kept"

if systemctl cat etcd >/dev/null 2>&1; then
    begin "taking over from Debian's etcd"
    apt purge quorate
    rm -r /var/lib/quorate
    systemctl enable --now etcd
    $client put written-by etcd
    apt install /packages/quorate.deb
    ! systemctl --quiet is-enabled quorate || fail "the service would start beside etcd"
    source /packages/unit </dev/null
    ! grep -q /usr/bin/etcd "/proc/$(systemctl show --property=MainPID --value etcd)/cmdline" ||
        fail "the unit of etcd still runs etcd"
    [ "$($client get written-by --print-value-only)" = etcd ] || fail "the unit of etcd runs on other data"
    before=$(systemctl show --property=MainPID --value etcd)
    apt install --reinstall /packages/quorate.deb
    [ "$(systemctl show --property=MainPID --value etcd)" != "$before" ] || fail "an upgrade does not restart the unit of etcd"
    systemctl stop etcd
    systemctl start quorate
    ! systemctl --quiet is-active quorate || fail "an empty member takes the port while the unit of etcd is stopped"
    source /packages/takeover </dev/null
    source /packages/purge </dev/null >/packages/said || { cat /packages/said; fail "no purge"; }
    [ ! -e /var/lib/etcd ] || fail "etcd is not purged"
    systemctl restart quorate
    [ "$($client get written-by --print-value-only)" = etcd ] || fail "the data of etcd is lost"
    $client member list | grep -qF ", $(hostname), " || fail "the member has another name"
    took "taken over, with the data kept"
fi
echo "all steps done"
STEPS

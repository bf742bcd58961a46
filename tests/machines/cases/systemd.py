"""Three hosts go from Debian's etcd under Patroni to our unit, and through a purge, upgrades and reboots."""

import base64
import json
import re
import time
from argparse import Namespace
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import doctor
import patroni
import tls
from hosts import SHARE, Host, reboot
from machine import SCRATCH, package
from manual import blocks, filled
from system import expect, repeating, run, say, until

PAGE = "docs/operations/migration.md"
ACCESS = """
export ETCDCTL_CACERT=/share/tls/ca.crt ETCDCTL_CERT=/share/tls/cert.pem ETCDCTL_KEY=/share/tls/key.pem
export ETCDCTL_ENDPOINTS=https://10.77.0.11:2379,https://10.77.0.12:2379,https://10.77.0.13:2379
"""
# It starts with the machine, after the unit or target that it is named for.
FOLLOWER = "[Unit]\nAfter={}\n[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=true\n"


def repack(source: Path, version: str) -> None:
    """Shares the package under another version, with another template of the configuration."""
    folder = SCRATCH / f"package-{version}"
    run("dpkg-deb", "--raw-extract", source, folder)
    run("sed", "-i", f"s/^Version: .*/Version: {version}/", folder / "DEBIAN/control")
    for template in [*folder.glob("etc/quorate/quorate.yml"), *folder.glob("usr/share/quorate/quorate.yml")]:
        template.write_text(f"{template.read_text()}# As of {version}.\n")
    run("dpkg-deb", "--root-owner-group", "-Znone", "--build", folder, SHARE / f"quorate_{version}_amd64.deb")


def start_etcd(host: Host, hosts: list[Host]) -> None:
    """As is usual on Debian, the unit gives the member its name and its directory."""
    settings = {"INITIAL_CLUSTER": ",".join(f"{it.name}=https://{it.address}:2380" for it in hosts)}
    for names, port in (("LISTEN_CLIENT ADVERTISE_CLIENT", 2379), ("LISTEN_PEER INITIAL_ADVERTISE_PEER", 2380)):
        settings |= {f"{name}_URLS": f"https://{host.address}:{port}" for name in names.split()}
    for side in ("", "PEER_"):
        files = {"CERT": "cert.pem", "KEY": "key.pem", "TRUSTED_CA": "ca.crt"}
        settings |= {f"{side}{name}_FILE": f"/etc/etcd/{file}" for name, file in files.items()}
        settings[f"{side}CLIENT_CERT_AUTH"] = "true"
    host.sh("cat >>/etc/default/etcd", "".join(f'ETCD_{name}="{value}"\n' for name, value in settings.items()))
    host.sh("""
        install --directory --owner=etcd --mode=700 /etc/etcd
        install --owner=etcd --mode=600 /share/tls/{ca.crt,cert.pem,key.pem} /etc/etcd
        systemctl enable --now --no-block etcd
        install -D --mode=600 /share/ssh .ssh/id_ed25519
        cp /share/ssh.pub .ssh/authorized_keys
        echo StrictHostKeyChecking no >.ssh/config
        ln -s /share/*.deb .""")


class Story:
    def __init__(self, hosts: list[Host], version: str) -> None:
        self.hosts, self.first, self.version = hosts, hosts[0], version
        self.client, self.observer = tls.Client(SHARE / "tls"), patroni.Observer(hosts)
        self.sent = 0
        self.acknowledged: set[str] = set()

    def write(self) -> None:
        self.sent += 1
        key, host = f"/written/{self.sent}", self.hosts[self.sent % 3]
        if self.client.post(f"{host.address}:2379", "/v3/kv/put", {"key": base64.b64encode(key.encode()).decode()}):
            self.acknowledged.add(key)

    def ctl(self, words: str) -> str:
        return self.first.sh(f"{ACCESS}quorate ctl {words}")

    def check(self, step: str) -> None:
        before = len(self.acknowledged)
        until("writes", lambda: len(self.acknowledged) > before + 5)
        until("a primary and two replicas", self.observer.is_complete)
        acknowledged = self.acknowledged.copy()
        for host in self.hosts:
            read = (
                f"{ACCESS}ETCDCTL_ENDPOINTS=https://{host.address}:2379 quorate ctl get /written/ --prefix --keys-only"
            )
            missing = acknowledged - set(until("a read", partial(host.sh, read)).split())
            expect(not missing, f"{step}: {host.name} lacks {sorted(missing)}")
        names = sorted(member["name"] for member in json.loads(self.ctl("member list -w json"))["members"])
        expect(names == [host.name for host in self.hosts], f"{step}: the members are called {names}")
        say(f"{step}: all {len(acknowledged)} acknowledged keys are there. Primaries: {self.observer.primaries}")

    def follow(self, host: Host, commands: str) -> None:
        self.ctl(f"ok-to-stop {host.name} --lock 15m --wait 10m")
        host.sh(commands)

    def upgrade(self, version: str, unit: str) -> None:
        before = [host.property(unit, "MainPID") for host in self.hosts]
        roll = filled(blocks("docs/operations/upgrade.md", "## Rolling upgrade")[0], {"VERSION": version})
        said = self.first.sh(f"{ACCESS}exec 2>&1; {roll}")
        expect("systemctl start quorate" not in said, said)
        expect(("purge deletes its data" in said) == (unit == "etcd"), said)
        for host, old in zip(self.hosts, before, strict=True):
            expect(host.property(unit, "MainPID") not in (old, "0"), f"{unit} on {host.name} was not restarted")
            host.sh(
                f"dpkg-query --show --showformat '${{Status}} ${{Version}}' quorate | grep -x '.* installed {version}'"
            )
        self.check(f"upgraded by a roll under {unit}.service")

    def start_ours_beside(self, host: Host) -> None:
        """Our unit is started by mistake, and the unit of etcd is down for longer than ours would wait."""
        self.follow(host, "systemctl start quorate; systemctl stop etcd; sleep 8; systemctl start quorate")
        expect(":2379" not in host.sh("ss -ltn"), "an empty member has taken the port")
        host.sh("journalctl -u quorate | grep 'because etcd.service runs the member'; systemctl start etcd")

    def move(self, host: Host) -> None:
        self.follow(host, blocks(PAGE, "#### 2. ")[0])
        # A volume that is still mounted there would be emptied.
        host.sh("mount --bind /var/lib/quorate /var/lib/etcd")
        host.sh(blocks(PAGE, "#### 3. ")[0] + "test -d /var/lib/quorate/member; umount /var/lib/etcd")
        host.sh(blocks(PAGE, "#### 3. ")[0] + "test ! -e /var/lib/etcd")

    def go_back(self, host: Host) -> None:
        host.sh("apt install -y /opt/etcd-server_*.deb")
        host.sh("grep ^ETCD_ /etc/quorate/quorate.env | grep -v DATA_DIR >>/etc/default/etcd")
        self.follow(host, blocks(PAGE, "## Going back to etcd\n")[1])
        host.sh("readlink /proc/$(systemctl show --value --property=MainPID etcd)/exe | grep -x /usr/bin/etcd")
        self.check("one host is back on etcd, after its purge")

    def boot_without_quorum(self) -> None:
        *others, host = self.hosts
        for unit, after in (("after-boot", "multi-user.target"), ("needs-store", "quorate.service")):
            host.write(f"/etc/systemd/system/{unit}.service", FOLLOWER.format(after))
        host.sh("systemctl add-wants graphical.target after-boot.service needs-store.service")
        for other in others:
            other.sh("systemctl stop quorate")
        reboot([host])
        until("the end of the boot", lambda: host.sh("systemctl is-active after-boot"), 60)
        until("the status", lambda: host.sh("systemctl status quorate | grep 'Status: .waiting for a quorum'"), 60)
        expect(host.property("needs-store", "ActiveState") == "inactive", "a unit does not wait for the store")
        warnings = host.sh("journalctl --boot -u quorate -p warning -o cat")
        expect("waiting for a quorum" in warnings and not re.search('"level":"info"|^<', warnings), warnings)
        for other in others:
            other.sh("systemctl start quorate")
        until("the unit that needs the store", lambda: host.sh("systemctl is-active needs-store"))
        expect(not host.property("quorate", "StatusText"), "the member still says that it waits")
        self.check("a boot without a quorum")

    def tell(self) -> None:
        for host in self.hosts:
            host.sh("apt install -y ./quorate_0.0.1_amd64.deb; ! systemctl is-enabled quorate")
            host.sh("echo '# An edit.' >>/etc/quorate/quorate.yml")
        self.check("on etcd")
        for host in self.hosts:
            self.follow(host, blocks(PAGE, "#### 1. ")[0])
        self.check("swapped")
        self.upgrade(self.version, "etcd")
        self.start_ours_beside(self.first)
        self.move(self.first)
        self.go_back(self.first)
        for host in self.hosts:
            self.move(host)
        self.check("moved to our unit, and etcd is purged")
        self.upgrade(f"{self.version}+1", "quorate")
        expect(len(self.observer.primaries) == 1, "Patroni has lost its primary, although the store had a quorum")
        self.boot_without_quorum()
        reboot(self.hosts)
        self.check("all hosts are rebooted")
        time.sleep(10)
        say(doctor.checked(self.ctl(doctor.COMMAND)).splitlines()[-1])
        say(f"Patroni had at most one primary in each of {self.observer.looks} looks")


def case(options: Namespace) -> None:
    own = package(options.packages, "quorate_*_amd64.deb")
    version = own.name.split("_")[1]
    tls.issue(SHARE / "tls", [f"IP:10.77.0.1{number}" for number in (1, 2, 3)])
    run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", SHARE / "ssh")
    run("cp", own, SHARE)
    repack(options.older or own, "0.0.1")
    repack(own, f"{version}+1")
    hosts = [Host(number) for number in (1, 2, 3)]
    with ExitStack() as background:
        for host in hosts:
            background.callback(host.keep_logs)
            host.boot()
            start_etcd(host, hosts)
        for host in hosts:
            patroni.configure(host, hosts)
        story = Story(hosts, version)
        background.enter_context(repeating(story.write, 0.2))
        background.enter_context(repeating(story.observer.look, 0.5))
        story.tell()

"""Debian hosts under systemd-nspawn, with ssh, Debian's etcd, and Patroni with PostgreSQL."""

from contextlib import suppress

from machine import CACHE, LOGS, SCRATCH, Machine, debian
from sandbox import Group
from system import Failure, run, until

# Each host has this folder as /share.
SHARE = SCRATCH / "share"


def install() -> None:
    """Downloads what the hosts need."""
    packages = "systemd-sysv dbus openssh-server openssh-client procps iproute2 etcd-server patroni python3-etcd"
    # A case installs etcd again after its purge.
    keep = '--customize-hook=chroot "$1" sh -c "cd /opt && apt-get download etcd-server"'
    debian("hosts", f"{packages} postgresql", keep)


class Host(Machine):
    def __init__(self, number: int) -> None:
        super().__init__("host", number)
        folder = SCRATCH / self.name
        self.root = folder / "root"
        for name in ("root", "changes", "work"):
            (folder / name).mkdir(parents=True)
        layers = f"lowerdir={CACHE / 'hosts'},upperdir={folder}/changes,workdir={folder}/work"
        run("mount", "-t", "overlay", "overlay", "-o", layers, self.root)
        self.network = self.connect()
        names = "".join(f"10.77.0.1{other} host{other}\n" for other in (1, 2, 3))
        self.prepare(f"""
            echo {self.name} >/etc/hostname
            printf '127.0.0.1 localhost\\n{names}' >/etc/hosts
            : >/etc/machine-id
            rm -rf /etc/postgresql/* /var/lib/postgresql/* /var/lib/apt/lists/*_*
            cd /etc/systemd/system
            rm -f *.wants/{{etcd,patroni,postgresql}}.service timers.target.wants/*""")

    def prepare(self, commands: str) -> None:
        """Runs commands on its files while it is off."""
        run("chroot", self.root, "bash", "-ec", commands)

    def boot(self) -> None:
        """Returns once systemd answers."""
        self.group = Group.of_machine(self.name)
        own = [f"--directory={self.root}", f"--machine={self.name}", f"--network-namespace-path={self.network}"]
        alone = ["--register=no", "--keep-unit", "--link-journal=no", "--resolv-conf=off", "--console=pipe"]
        nspawn = ["systemd-nspawn", "--boot", *own, *alone, f"--bind-ro={SHARE}:/share"]
        self.process = self.group.start([*nspawn], LOGS / f"{self.name}.log")
        self.init = until(self.name, lambda: int(run("pgrep", "--parent", str(self.process.pid), "--exact", "systemd")))
        until(f"systemd on {self.name}", lambda: self.sh("systemctl is-active basic.target"))

    def begin_shutdown(self) -> None:
        # The command may be ended before it has its answer.
        with suppress(Failure):
            self.sh("systemctl poweroff")

    def await_shutdown(self) -> None:
        self.process.wait(300)
        self.group.remove()

    def property(self, unit: str, name: str) -> str:
        return self.sh(f"systemctl show --value --property={name} {unit}").strip()

    def keep_logs(self) -> None:
        with suppress(Failure):
            (LOGS / f"{self.name}-journal.log").write_text(self.sh("journalctl --lines=3000"))


def reboot(hosts: list[Host]) -> None:
    for step in (Host.begin_shutdown, Host.await_shutdown, Host.boot):
        for host in hosts:
            step(host)

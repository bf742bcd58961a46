"""Runs Quorate and etcd as the deployers of etcd do. README.md has the commands."""

import argparse
import signal
import subprocess
import sys
from pathlib import Path

import copies
import sandbox
import servers
import table
from servers import ETCD, OLDER_ETCD, QUORATE, Server
from system import Failure

# The exit code by which automake and others mark a skipped test.
SKIPPED = 77


def parse() -> argparse.Namespace:
    common = argparse.ArgumentParser(add_help=False)
    common.add_argument("--quorate", type=Path, metavar="PATH", help="a program, or a directory of built packages")
    common.add_argument("--etcd", action="store_true", help="run the control")
    common.add_argument("--stage", nargs="*", help=argparse.SUPPRESS)
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    cases = commands.add_parser("cases", parents=[common], help="print the table of cases")
    cases.add_argument("names", nargs="*", metavar="CASE", help=f"all, or some of: {' '.join(table.CASES)}")
    cases.add_argument("--jobs", type=int, default=3, help="how many cases run at once")
    cases.add_argument("--logs", type=Path, metavar="DIR", help="keep the logs of the members here")
    copying = commands.add_parser("copies", parents=[common], help="copy the database file under writes")
    copying.add_argument("--count", type=int, default=500)
    copying.add_argument("--rate", type=int, default=200, help="writes a second")
    copying.set_defaults(names=[])
    possible = commands.add_parser("possible", help="only tell by the exit code whether this machine can run the cases")
    possible.set_defaults(stage=None)
    options = parser.parse_args()
    if options.command == "possible":
        return options
    if unknown := set(options.names) - set(table.CASES):
        parser.error(f"no case is called {', '.join(unknown)}: see --help")
    if not (options.quorate or options.etcd):
        parser.error("name a server, for example with --quorate target/debug/quorate")
    return options


def supervise(options: argparse.Namespace) -> int:
    """Unpacks the servers once, for all cases."""
    cases = (options.names or table.CASES) if options.command == "cases" else []
    chosen = [it for it, on in {ETCD: options.etcd, QUORATE: options.quorate}.items() if on]
    servers.install_etcd(ETCD, servers.VERSION)
    if {"rke2", table.FROM_OLDER} & set(cases):
        servers.install_etcd(OLDER_ETCD, servers.OLDER)
    if options.quorate:
        servers.install_quorate(options.quorate, with_tarball="kubespray" in cases)
    if cases:
        return table.run(cases, chosen, options.jobs)
    commands = [sandbox.again("--stage", "copies", server.name) for server in chosen]
    return max(subprocess.run(command, timeout=300 + 5 * options.count).returncode for command in commands)


def main() -> int:
    options = parse()
    if options.stage is None:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        if obstacle := sandbox.obstacle():
            print(f"skipped the cases of deployers: {obstacle}")
            return SKIPPED
        return 0 if options.command == "possible" else subprocess.run(sandbox.again("--stage")).returncode
    if not options.stage:
        sandbox.furnish(sandbox.SHARED)
        return supervise(options)
    sandbox.furnish(sandbox.OWN)
    case, server = options.stage
    if options.command == "copies":
        return copies.run(Server(server), options.count, options.rate)
    return table.play(case, Server(server), options.logs)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except Failure as failure:
        sys.exit(str(failure))

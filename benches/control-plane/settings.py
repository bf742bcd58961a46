"""The command line."""

import argparse
import os
import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from results import PHASES

REPOSITORY = Path(__file__).resolve().parents[2]
ETCD_RELEASE = "3.7.5"
MEMBERS = 3
# A pod asks for up to half a CPU of the 16 that a node has, and a rollout needs spare room.
PODS_PER_NODE = 25


@dataclass(frozen=True)
class Server:
    name: str
    program: Path
    flags: list[str]


@dataclass(frozen=True)
class Settings:
    servers: list[Server]
    builds_servers: bool
    rounds: int
    nodes: int
    pods: int
    api_servers: int
    idle_seconds: int
    limit_seconds: int
    kills_leader: bool
    tap: bool
    after: dict[str, str]
    out: Path | None
    keeps_data: bool


def at_least(least: int) -> Callable[[str], int]:
    def number(text: str) -> int:
        if int(text) < least:
            raise argparse.ArgumentTypeError(f"{text} is less than {least}")
        return int(text)

    return number


def named(text: str) -> tuple[str, str]:
    # A server's name becomes part of a folder's name.
    if not (match := re.fullmatch(r"(\w[\w.+-]*)=(.+)", text, re.DOTALL)):
        raise argparse.ArgumentTypeError(f"'{text}' is not NAME=VALUE, with a name of letters, digits and _.+-")
    return match[1], match[2]


def arguments() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="scripts/bench-control-plane",
        description="Compares servers that take etcd's flags under a Kubernetes control plane with simulated nodes.",
        epilog=f"The phases are {', '.join(PHASES)}. benches/control-plane/README.md has the method.",
    )
    add = parser.add_argument
    servers = f"the servers; ratios are to the first (default: builds etcd {ETCD_RELEASE} and Quorate's release)"
    add("servers", nargs="*", type=named, metavar="NAME=PATH", help=servers)
    flag = "a flag for this server's members, in which {member} is the member's name; may be repeated"
    add("--flag", action="append", default=[], type=named, metavar="NAME=FLAG", help=flag)
    for name, least, default, about in [
        ("--rounds", 1, 3, "runs of each server"),
        ("--nodes", 1, 300, "simulated nodes"),
        ("--pods", 1, 500, "pods, in Deployments of 2 to 30"),
        ("--idle", 1, 20, "seconds of the phase idle"),
        ("--limit", 1, 900, "seconds after which a phase fails"),
    ]:
        add(name, type=at_least(least), default=default, metavar="N", help=f"{about} (default: {default})")
    api_servers = f"API servers, each on a member of its own (default: {MEMBERS})"
    add("--api-servers", type=int, default=MEMBERS, choices=range(1, MEMBERS + 1), help=api_servers)
    add("--no-kill", action="store_true", help="leave the leader alone during the rollout")
    add("--tap", action="store_true", help="print the mix of requests to the store; spoils the other results")
    after = "a shell command to run after this phase, with RUN, KUBECONFIG and ETCDCTL_* set"
    add("--after", action="append", default=[], type=named, metavar="PHASE=COMMAND", help=after)
    add("--out", type=Path, metavar="DIR", help="keep logs, metrics and results in this new or empty folder")
    add("--keep-data", action="store_true", help="put the members' data there too, and keep it")
    return parser


def default_servers() -> list[tuple[str, Path]]:
    built = REPOSITORY / os.environ.get("CARGO_TARGET_DIR", "target")
    return [("etcd", REPOSITORY / "target/peers" / ETCD_RELEASE / "etcd"), ("quorate", built / "release/quorate")]


def parse(words: list[str]) -> Settings:
    parser = arguments()
    given = parser.parse_intermixed_args(words)
    # Links are not resolved, because Quorate's defaults depend on the name under which it is started.
    programs = [(name, Path(path).expanduser().absolute()) for name, path in given.servers] or default_servers()
    names = [name for name, _ in programs]
    if len(set(names)) < len(names):
        parser.error("two servers have the same name")
    for name, _ in given.flag:
        if name not in names:
            parser.error(f"--flag: no server is called {name}. The servers are {', '.join(names)}")
    for phase, _ in given.after:
        if phase not in PHASES:
            parser.error(f"--after: no phase is called {phase}. The phases are {', '.join(PHASES)}")
    if len(dict(given.after)) < len(given.after):
        parser.error("--after names a phase twice: join the commands with &&")
    if given.pods > PODS_PER_NODE * given.nodes:
        parser.error(f"a node has room for {PODS_PER_NODE} pods: raise --nodes or lower --pods")
    if given.keep_data and not given.out:
        parser.error("--keep-data needs --out")
    return Settings(
        servers=[Server(name, path, [flag for of, flag in given.flag if of == name]) for name, path in programs],
        builds_servers=not given.servers,
        rounds=given.rounds,
        nodes=given.nodes,
        pods=given.pods,
        api_servers=given.api_servers,
        idle_seconds=given.idle,
        limit_seconds=given.limit,
        kills_leader=not given.no_kill,
        tap=given.tap,
        after=dict(given.after),
        out=given.out.absolute() if given.out else None,
        keeps_data=given.keep_data,
    )

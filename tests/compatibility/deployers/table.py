"""Runs each case with each server in namespaces of its own, and prints the results."""

import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import sandbox
import story
from cases import DEPLOYERS
from servers import Server
from system import Failure

FROM_OLDER = "from-3.6"
CASES = [*DEPLOYERS, FROM_OLDER]
SECONDS = 480


def play(case: str, server: Server, logs: Path | None) -> int:
    """Runs one case, in its namespaces."""
    try:
        if case == FROM_OLDER:
            story.from_older_etcd(server)
        else:
            story.there_and_back(DEPLOYERS[case](server))
        return 0
    except Failure as failure:
        for log in sorted(sandbox.OWN.glob("*.log")):
            for line in log.read_text(errors="replace").splitlines()[-3:]:
                print(f"{log.stem}: {line[:400]}")
        print(" ".join(str(failure).split()))
        return 1
    finally:
        if logs:
            logs.mkdir(parents=True, exist_ok=True)
            for log in sandbox.OWN.glob("*.log"):
                (logs / f"{case}-{server.name}-{log.name}").write_bytes(log.read_bytes())


def cell(case: str, server: Server) -> str:
    began = time.monotonic()
    command = sandbox.again("--stage", case, server.name)
    try:
        done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, timeout=SECONDS)
        passes, output = done.returncode == 0, done.stdout
    except subprocess.TimeoutExpired as expired:
        passes, output = False, (expired.stdout or b"") + b"the case has run out of time"
    lines = output.decode(errors="replace").splitlines()
    steps = ["setup", *(line.removeprefix("step: ") for line in lines if line.startswith("step: "))]
    result = "passes" if passes else f"fails: {steps[-1]}"
    told = [line for line in lines if not line.startswith("step: ")]
    report = [f"{case} with {server.name} {result} ({time.monotonic() - began:.0f} s)"]
    print("\n    ".join(report + told), flush=True)
    return result


def run(cases: list[str], servers: list[Server], jobs: int) -> int:
    with ThreadPoolExecutor(jobs) as pool:
        cells = {(case, server): pool.submit(cell, case, server) for case in cases for server in servers}
    print("\n| case | " + " | ".join(server.name for server in servers) + " |")
    print("| --- " * (len(servers) + 1) + "|")
    for case in cases:
        print(f"| {case} | " + " | ".join(cells[case, server].result() for server in servers) + " |")
    return int(any(it.result() != "passes" for it in cells.values()))

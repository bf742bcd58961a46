"""The bill of materials (CycloneDX) and the licences of everything that is linked into the program.

    materials.py OUT TARGET...

Cargo tells the packages. Those that only generate code at build time are left out. The standard libraries of Rust and C
come from the compilers. The packages in the console's page come from the notices that its build writes.
"""

import importlib.util
import json
import os
import re
import subprocess
import sys
from pathlib import Path

REPOSITORY = Path(__file__).parents[2]
LICENCE = re.compile(r"(licen[cs]e|copying|copyright|notice|unlicense)", re.IGNORECASE)


def cargo(*args):
    program = os.environ.get("CARGO", "cargo")
    told = subprocess.run([program, *args], cwd=REPOSITORY, stdout=subprocess.PIPE, text=True, check=True)
    return told.stdout


def rustc(*args: str) -> str:
    return subprocess.run([os.environ.get("RUSTC", "rustc"), *args], stdout=subprocess.PIPE, text=True, check=True).stdout


def linked(targets):
    """Name and version of every package in the program, on any of the targets."""
    packages = set()
    for target in targets:
        tree = cargo("tree", "--locked", "--package", "quorate", "--edges", "normal,no-proc-macro", "--target", target,
                     "--prefix", "none", "--format", "{p}")
        for line in tree.splitlines():
            if line and "(proc-macro)" not in line:
                name, version = line.split()[:2]
                packages.add((name, version.removeprefix("v")))
    return sorted(packages)


def described(targets):
    """What the manifests say about every package, by name and version. Packages of other systems are not downloaded."""
    filters = (f"--filter-platform={target}" for target in targets)
    metadata = json.loads(cargo("metadata", "--locked", "--format-version", "1", *filters))
    return {(package["name"], package["version"]): package for package in metadata["packages"]}


def standard_libraries(targets):
    """What the compilers link in, described like Cargo's packages."""
    # Of its two licences, the repository has a copy of one.
    libraries = [library("rust-std", rustc("--version").split()[1], "MIT OR Apache-2.0", REPOSITORY)]
    static = [target for target in targets if target.endswith("musl")]
    if static:
        # Rust's targets bring both without their licences. Zig has the same projects' sources.
        sources = Path(importlib.util.find_spec("ziglang").origin).parent / "lib"
        archive = Path(rustc("--print", "target-libdir", "--target", static[0]).strip(), "self-contained/libc.a")
        musl = re.search(rb"\0(1\.\d\.\d+)\0", archive.read_bytes())[1].decode()
        llvm = re.search(r"LLVM version: (.*)", rustc("--version", "--verbose"))[1]
        libraries.append(library("musl", musl, "MIT", sources / "libc/musl"))
        libraries.append(library("llvm-libunwind", llvm, "Apache-2.0 WITH LLVM-exception", sources / "libunwind"))
    return libraries


def library(name, version, licence, folder):
    about = {"name": name, "version": version, "license": licence, "purl": f"pkg:generic/{name}@{version}"}
    return about | {"manifest_path": folder / "manifest"}


def page_packages():
    """The npm packages in the console's page, described like Cargo's, with the text of their licences."""
    notices = (REPOSITORY / "src/console/dist/licenses.txt").read_text()
    parts = re.split(r"^={80}\n(\S+) (\S+) \((.*)\)\n={80}$", notices, flags=re.MULTILINE)[1:]
    return [
        {"name": name, "version": version, "license": licence, "text": text.strip(),
         "purl": f"pkg:npm/{name.replace('@', '%40')}@{version}"}
        for name, version, licence, text in zip(*(parts[i::4] for i in range(4)))
    ]


def checksums():
    """The hash of every package from a registry, by name and version."""
    lock = (REPOSITORY / "Cargo.lock").read_text()
    found = re.findall(r'name = "(.*)"\nversion = "(.*)"\nsource = .*\nchecksum = "(.*)"', lock)
    return {(name, version): checksum for name, version, checksum in found}


def component(package, checksum):
    """A package as CycloneDX describes it."""
    name, version = package["name"], package["version"]
    purl = package.get("purl", f"pkg:cargo/{name}@{version}")
    about = {"type": "library", "name": name, "version": version, "purl": purl}
    if package["license"]:
        # Old manifests separate alternatives by a slash.
        about["licenses"] = [{"expression": package["license"].replace("/", " OR ")}]
    if checksum:
        about["hashes"] = [{"alg": "SHA-256", "content": checksum}]
    return about


def bill(packages, sums):
    """The bill of materials."""
    own = next(package for package in packages if package["name"] == "quorate")
    rest = [package for package in packages if package is not own]
    return {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": component(own, None) | {"type": "application"}},
        "components": [component(package, sums.get((package["name"], package["version"]))) for package in rest],
    }


def licence_texts(package):
    """The texts of a package's licence files."""
    if "text" in package:
        return {package["text"]}
    folder = Path(package["manifest_path"]).parent
    if folder.is_relative_to(REPOSITORY):
        files = [REPOSITORY / "LICENSE"]
    else:
        # Also below the folder, where packages keep libraries in C.
        files = sorted(file for file in folder.rglob("*") if LICENCE.match(file.name) and file.is_file())
    return {file.read_text(errors="replace").strip() for file in files} or {"Its package has no licence file."}


def licences(packages):
    """The licence files of all packages. Packages with the same text share it."""
    holders = {}
    for package in packages:
        name = f"{package['name']} {package['version']} ({package['license'] or 'see below'})"
        for text in sorted(licence_texts(package)):
            holders.setdefault(text, []).append(name)
    rule = "=" * 80
    return "".join(f"{rule}\n{chr(10).join(names)}\n{rule}\n\n{text}\n\n" for text, names in holders.items())


def main(out, *targets):
    known, sums = described(targets), checksums()
    packages = [known[key] for key in linked(targets)] + standard_libraries(targets) + page_packages()
    out = Path(out)
    out.mkdir(parents=True, exist_ok=True)
    (out / "bill-of-materials.json").write_text(json.dumps(bill(packages, sums), indent=1) + "\n")
    (out / "LICENSES").write_text(licences(packages))
    print(f"{len(packages)} packages are linked into the program")


if __name__ == "__main__":
    main(*sys.argv[1:])

#!/usr/bin/env python3
"""Measures what mimalloc and one codegen unit give the tutorial's database.

    bench/builds.py [--allocator-only] [OPTIONS OF logdrive-bench run]

It uses the libraries of the release build, and builds logdrive-db once more with Cargo's default of 16 units, unless --allocator-only
is given. Each is linked with both allocators, and the programs take turns. They are left in target/builds.
"""
import json
import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
OUT = ROOT / "target" / "builds"


def build(arguments: list[str], **variables: str) -> dict[str, Path]:
    """Returns the files of a release build, by name."""
    command = ["cargo", "build", "--release", "--locked", "--message-format=json-render-diagnostics", *arguments]
    messages = map(json.loads, subprocess.check_output(command, cwd=ROOT, env=os.environ | variables).splitlines())
    # The others are for build scripts, or not needed here.
    optimised = (it for it in messages if it["reason"] == "compiler-artifact" and it["profile"]["opt_level"] != "0")
    return {it["target"]["name"]: Path(it["filenames"][0]) for it in optimised}


def link(units: int, database: Path, allocator: Path | None) -> str:
    name = f"{'mimalloc' if allocator else 'system'}-{units}"
    source, libraries = (ROOT / "tools/db/examples/shelf.rs").read_text(), {"logdrive_db": database}
    if allocator:
        # This is all that the feature `mimalloc` does.
        source = source.replace("Server::new(", "logdrive_support::allocator::tune();\nServer::new(")
        libraries["logdrive_support"] = allocator
    command = ["rustc", "-", "--edition=2024", "-Copt-level=3", f"-Ccodegen-units={units}", "-o", str(OUT / name)]
    for crate, path in libraries.items():
        command += [f"--extern={crate}={path}", f"-Ldependency={path.parent}", f"-Ldependency={path.parent / 'deps'}"]
    subprocess.run(command, input=source.encode(), cwd=ROOT, check=True)
    return os.path.relpath(OUT / name)


def main() -> None:
    options = [word for word in sys.argv[1:] if word != "--allocator-only"]
    if "--help" in options:
        return print(__doc__)
    OUT.mkdir(parents=True, exist_ok=True)
    ours = build(["--bin=logdrive-bench"])
    builds = {1: ours}
    if "--allocator-only" not in sys.argv:
        builds[16] = build(["--package=logdrive-db"], CARGO_PROFILE_RELEASE_CODEGEN_UNITS="16", CARGO_PROFILE_RELEASE_LTO="false")
    allocators = [ours["logdrive_support"], None]
    programs = [link(units, files["logdrive_db"], allocator) for units, files in builds.items() for allocator in allocators]
    bench = str(ours["logdrive-bench"])
    os.execv(bench, [bench, "run", "--workload=a", "--repeat=3", "--no-probe", "--program", ",".join(programs), *options])


if __name__ == "__main__":
    main()
